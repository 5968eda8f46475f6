"""Persistent coordinator state: records, events and the stores that hold them."""
