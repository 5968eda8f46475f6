"""Show repairs as Kubernetes Events."""
