"""Keep secrets out of what leaves a host or the coordinator."""
