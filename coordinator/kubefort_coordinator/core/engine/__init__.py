"""The engine that runs and journals operations. It does not depend on any particular kind of operation."""
