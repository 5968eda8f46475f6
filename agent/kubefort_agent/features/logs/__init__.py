"""Logs and support bundles for operators."""
