"""Make the cluster match a cluster.yaml, with the operations of the other features."""
