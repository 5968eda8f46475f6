"""Install, check, repair and prune the add-ons of cluster.yaml, and put back Kubefort's own objects."""
