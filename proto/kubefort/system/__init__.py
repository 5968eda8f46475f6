"""The edges to the operating system: files, subprocesses, logs and systemd."""
