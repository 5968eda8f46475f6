"""Messages to the people who run the cluster, and the heartbeat."""
