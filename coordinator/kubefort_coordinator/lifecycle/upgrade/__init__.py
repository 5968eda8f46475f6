"""Upgrade and roll back Kubernetes."""
