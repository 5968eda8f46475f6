"""Patch releases of Kubernetes: the daily lookup, and the schedule that installs them."""
