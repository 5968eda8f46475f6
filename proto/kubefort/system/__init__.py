"""Operating system helpers: files, subprocesses, logging and systemd."""
