"""A small Kubernetes API client, and the objects that kubeadm would create."""
