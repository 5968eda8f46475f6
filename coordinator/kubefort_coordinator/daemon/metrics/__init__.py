"""Prometheus metrics of the coordinator and of all hosts."""
