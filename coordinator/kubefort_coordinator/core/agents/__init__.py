"""In-memory state of the connected agents, and requests to them."""
