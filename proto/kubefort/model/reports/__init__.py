"""What the coordinator reports to kfctl about hosts, etcd and health."""
