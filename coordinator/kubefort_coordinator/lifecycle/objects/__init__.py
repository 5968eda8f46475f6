"""Kubefort's own Kubernetes objects, such as CoreDNS and kube-proxy: their manifests and their installation."""
