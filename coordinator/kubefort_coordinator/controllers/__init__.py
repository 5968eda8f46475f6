"""Background loops that act without a request from an operator."""
