"""CAs, keys and join tokens."""
