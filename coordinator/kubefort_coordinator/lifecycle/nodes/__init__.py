"""Cordon, drain, label and taint nodes."""
