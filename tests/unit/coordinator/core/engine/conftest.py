"""Provide an operation runner with scripted phases."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.coordinator.runner import Bench


@pytest.fixture
async def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    monkeypatch.setattr("kubefort_coordinator.core.util.memory.trim", lambda: None)  # it takes longer than these tests
    result = Bench(tmp_path)
    yield result
    await result.close()
