"""Provide a coordinator that has the bundles of two Kubernetes versions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.v1 import control_pb2

from tests.support.coordinator.fakes import Fakes, bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import NEW, OLD
from tests.support.coordinator.world import LONG, World


@pytest.fixture
async def running(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    """Start a coordinator and add the bundles of the old and the new version."""
    monkeypatch.setattr("kubefort_coordinator.core.checks.host_health.SETTLED_S", 0.0)
    monkeypatch.setattr("kubefort_coordinator.core.phases.drain.POLL_INTERVAL_S", 0.02)
    world, fakes = World(directory), Fakes()
    world.patch = fakes.install
    await world.start()
    async with world.control() as stub:
        for version in (OLD, NEW):
            request = control_pb2.AddBundleRequest(directory=str(bundle(directory / version, version)))
            await stub.AddBundle(request, timeout=LONG)
    yield Running(world, fakes)
    await world.close()
