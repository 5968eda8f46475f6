"""Check that hosts, nodes, add-ons and applications work, for `status`, `doctor`, `init`, `join` and rollouts."""
