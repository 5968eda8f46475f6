"""Unattended fencing: the evidence about a missing host, and the pure decision."""
