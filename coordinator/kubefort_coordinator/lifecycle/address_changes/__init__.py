"""Change the addresses of hosts, or follow those that have changed."""
