"""Make the cluster match a cluster.yaml."""
