"""Queries and actions on the running cluster."""
