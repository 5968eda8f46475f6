"""The deletion of bundles that nothing needs any more."""
