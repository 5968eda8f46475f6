"""The arguments and the state of operations."""
