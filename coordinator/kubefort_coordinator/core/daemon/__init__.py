"""The coordinator process: gRPC listeners, leader election, replication, backup and restore."""
