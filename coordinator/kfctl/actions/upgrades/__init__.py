"""Choose a release, get its bundles, and upgrade to it."""
