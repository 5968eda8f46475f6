"""Cordon, drain, label, taint and reboot nodes."""
