"""Back up and restore a cluster, and act on one that has no leading coordinator."""
