"""Prometheus metrics of the coordinator and of all hosts. Followers serve them too, so `main` starts the port."""
