"""Inspect a kubeadm host before Kubefort takes it over."""
