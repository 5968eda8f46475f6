"""Clients of etcd, the Kubernetes API and S3."""
