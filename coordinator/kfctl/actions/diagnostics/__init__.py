"""Show what a cluster does, and what is wrong with it."""
