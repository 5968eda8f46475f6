"""Adapters to the kernel's network stack."""
