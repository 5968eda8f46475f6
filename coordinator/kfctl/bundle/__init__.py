"""Create and verify bundles."""
