"""Create a cluster and join hosts to it."""
