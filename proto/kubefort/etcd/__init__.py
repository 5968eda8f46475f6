"""The subset of etcd's gRPC API that Kubefort calls, with the upstream package and service names."""
