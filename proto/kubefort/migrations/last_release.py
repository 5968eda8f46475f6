"""The last release, from which a self-upgrade must work."""

VERSION = "0.1.0"
COMMIT = "e133b290"
