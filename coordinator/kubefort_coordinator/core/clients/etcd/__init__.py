"""etcd clients, leader election, quorum checks and snapshots."""
