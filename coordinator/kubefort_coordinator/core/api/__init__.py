"""The coordinator's gRPC services and their authorization."""
