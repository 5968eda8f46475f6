"""Phases that several features use."""
