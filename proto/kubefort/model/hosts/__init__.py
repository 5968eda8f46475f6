"""What the coordinator and the agents send to each other."""
