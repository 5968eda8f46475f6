"""Move the virtual IP and rotate its authentication key."""
