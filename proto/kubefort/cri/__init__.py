"""The subset of the Container Runtime Interface that Kubefort calls, with the upstream package and service names."""
