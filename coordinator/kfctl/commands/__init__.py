"""One module per command: options and help. Each is imported only when its command runs."""
