"""Exit codes, as docs/exit-codes.md lists them."""

FAILED = 1
CHANGES = 3
UNREACHABLE = 4
INTERRUPTED = 130
