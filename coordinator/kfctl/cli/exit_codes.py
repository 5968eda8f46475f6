"""The exit codes of kfctl. Click itself exits with 2 for a usage error."""

FAILED = 1
CHANGES = 3
UNREACHABLE = 4
INTERRUPTED = 130
