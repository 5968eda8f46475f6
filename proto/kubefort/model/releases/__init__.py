"""The bundles of Kubernetes, the releases of Kubefort, and the versions that they support."""
