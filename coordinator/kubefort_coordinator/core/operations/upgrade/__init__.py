"""Upgrade and roll back Kubernetes, single components and Kubefort itself."""
