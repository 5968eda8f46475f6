"""The reconciler, which makes a host match its NodeSpec and reports the result."""
