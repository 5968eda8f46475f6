"""Install, check and prune the add-ons of cluster.yaml."""
