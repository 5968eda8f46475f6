"""One directory for each feature. Its `feature.py` says what it adds to the core, and `registry.py` lists them all."""
