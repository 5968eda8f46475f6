from tests.explore.fixtures import cluster, simulate

__all__ = ["cluster", "simulate"]
