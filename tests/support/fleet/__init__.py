"""Fleets of hundreds of agents on one small machine."""
