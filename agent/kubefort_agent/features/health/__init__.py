"""The checks behind `kfctl status` and `doctor` (docs/concepts/health.md)."""
