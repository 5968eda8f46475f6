"""Resources: the parts of a host that the agent manages. Each has a desired state, a diff, an apply and an undo."""
