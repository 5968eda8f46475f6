"""Simulate hosts with network namespaces, for the integration tests and benchmarks of the virtual IP."""
