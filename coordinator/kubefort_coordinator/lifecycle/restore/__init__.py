"""Bring back etcd, the coordinator or the whole cluster, or accept that data is lost."""
