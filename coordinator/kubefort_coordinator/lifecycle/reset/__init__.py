"""Remove a host from a cluster."""
