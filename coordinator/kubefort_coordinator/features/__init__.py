"""One directory for each feature. A `feature.py` says what one adds to the core, and `registry.py` lists those."""
