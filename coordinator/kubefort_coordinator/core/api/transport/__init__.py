"""The relay in front of gRPC, which limits the connections, calls and bytes of each client."""
