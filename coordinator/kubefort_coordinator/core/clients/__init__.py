"""Clients of etcd and the Kubernetes API."""
