"""Repair what a power loss has damaged (docs/concepts/damaged-files.md)."""
