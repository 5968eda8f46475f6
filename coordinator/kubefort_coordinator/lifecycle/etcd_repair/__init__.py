"""Rebuild a damaged etcd member from the others, and free space in etcd."""
