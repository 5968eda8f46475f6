"""The bundles that the coordinator serves to agents."""
