"""Save, verify, copy and expire etcd snapshots and backups, and notice when etcd has gone back to older data."""
