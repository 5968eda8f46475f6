"""Provide a coordinator with simulated hosts."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.coordinator.simulated_hosts import Fleet


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    """Yield a cluster whose control-plane hosts have all reported their status."""
    result = Fleet(tmp_path)
    await result.until_reported()
    yield result
    await result.close()
