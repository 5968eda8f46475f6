"""Stop the whole cluster by a deadline."""
