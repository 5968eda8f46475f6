"""Take over a cluster that kubeadm created."""
