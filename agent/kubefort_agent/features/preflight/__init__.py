"""Preflight checks, run before the agent changes a host. They use kubeadm's check names if kubeadm has them."""
