"""The etcd client, and the quorum checks."""
