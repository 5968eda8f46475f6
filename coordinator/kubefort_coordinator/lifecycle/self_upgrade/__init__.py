"""Replace Kubefort's own packages on every host."""
