"""The reconcile loop, which makes a host match its NodeSpec, and the health checks."""
