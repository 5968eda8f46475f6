"""Bundles and packages that the coordinator serves to agents."""
