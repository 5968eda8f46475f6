"""Adapters to the kubelet's files."""
