"""Provide a coordinator that listens on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.coordinator.world import World


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path


@pytest.fixture
async def world(folder: Path) -> AsyncIterator[World]:
    """A coordinator without a cluster."""
    result = World(folder)
    await result.start()
    yield result
    await result.close()
