"""Phases that several operations share."""
