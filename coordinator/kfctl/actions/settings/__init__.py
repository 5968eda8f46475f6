"""Validate, edit and apply the cluster's settings."""
