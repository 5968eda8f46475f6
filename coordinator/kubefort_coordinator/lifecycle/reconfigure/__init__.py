"""Change settings, run modes and load balancers on a running cluster, and restart components."""
