"""Move the virtual IP, and rotate the keys of the advertisements."""
