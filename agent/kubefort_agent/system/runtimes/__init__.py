"""Adapters to containerd and Docker."""
