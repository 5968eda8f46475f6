"""Load and validate cluster.yaml and the manifests it names."""
