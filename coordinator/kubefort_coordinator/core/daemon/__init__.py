"""The server: its gRPC ports, and the loops that run while it serves."""
