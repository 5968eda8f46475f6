"""Snapshot, restore, rebuild and defragment etcd."""
