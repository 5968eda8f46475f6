"""Keys, CSRs, CAs and client certificates."""
