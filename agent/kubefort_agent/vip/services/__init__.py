"""Hold the addresses of Services of type LoadBalancer."""
