"""Documents that are sent and stored: the cluster, host specs and statuses, events and operations."""
