from tests.explore.fixtures import cluster, offline, simulate

__all__ = ["cluster", "offline", "simulate"]
