"""Command-line plumbing: command loading, shared options and exit codes."""
