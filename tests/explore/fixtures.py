"""The fixtures that give a test a simulated cluster, and keep it away from real hosts."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.explore import templates
from tests.explore.cluster import SimulatedCluster
from tests.support.offline import only_this_machine


@pytest.fixture(scope="session", autouse=True)
def offline() -> Iterator[None]:
    with only_this_machine():
        yield


@pytest.fixture
def simulate() -> Iterator[Callable[..., SimulatedCluster]]:
    """Return a function with the arguments of `templates.simulate`. A second cluster ends the first."""
    with contextlib.ExitStack() as cleanup:

        def start(*numbers: int, **options: Any) -> SimulatedCluster:
            cleanup.close()
            return cleanup.enter_context(templates.simulate(*numbers, **options))

        yield start


@pytest.fixture
def cluster(simulate: Callable[..., SimulatedCluster]) -> SimulatedCluster:
    """Return a cluster of cp1, w1 and w2. For etcd's quorum or the virtual IP, use `simulate(3, 2)`."""
    return simulate(1, 2)
