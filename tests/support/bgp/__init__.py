"""Real BIRD and real FRR in network namespaces."""
