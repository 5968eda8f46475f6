"""What Kubefort knows about the users' pods: their owners, their volumes, and where they can run."""
