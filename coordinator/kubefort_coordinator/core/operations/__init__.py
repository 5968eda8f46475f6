"""Bootstrap a cluster, join and reset hosts, and upgrade Kubernetes."""
