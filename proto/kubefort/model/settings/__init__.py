"""The settings of cluster.yaml."""
