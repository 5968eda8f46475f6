"""Add hosts to a cluster. A bootstrap uses the same phases."""
