"""Replicate the coordinator, and resolve differences after it was restored."""
