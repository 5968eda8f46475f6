"""Renew certificates and rotate CAs and keys."""
