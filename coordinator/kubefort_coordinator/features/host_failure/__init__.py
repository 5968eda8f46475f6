"""Keep DNS and Services working when a host dies (docs/concepts/host-failure.md)."""
