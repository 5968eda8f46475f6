"""Provide a coordinator that has the bundles of two Kubernetes versions."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import with_both_bundles


@pytest.fixture
async def running(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    async with with_both_bundles(directory, monkeypatch) as served:
        yield served
