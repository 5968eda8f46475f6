"""Repair what a power loss or a wrong clock has damaged (docs/concepts/damaged-files.md)."""
