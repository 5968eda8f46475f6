"""Create credentials for operators, kubectl and Prometheus."""
