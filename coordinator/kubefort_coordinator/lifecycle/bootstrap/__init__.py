"""Create a cluster."""
