"""The coordinator state: its record types, and typed access to them."""
