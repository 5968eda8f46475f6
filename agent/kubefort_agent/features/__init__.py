"""What the agent does beyond its core. Each directory is one feature."""
