"""Renew certificates, rotate CAs and keys, and undo what a wrong clock has left behind."""
