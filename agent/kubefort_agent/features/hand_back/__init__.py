"""Leave a host so that it runs without the agent, and so that kubeadm can manage it."""
