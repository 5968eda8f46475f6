"""Upgrade only etcd, the kubelet or containerd."""
