"""An attacker for the coordinator: a stranger, and an enrolled worker."""
