"""Pure functions from what the coordinator knows to findings. `cluster` is the entry."""
