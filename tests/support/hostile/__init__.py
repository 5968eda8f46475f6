"""An attacker for the coordinator: an outsider, and an enrolled worker."""
