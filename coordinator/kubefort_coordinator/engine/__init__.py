"""The engine that runs and journals operations. It knows no feature."""
