"""`kfctl events --follow` across reconnects."""

import asyncio
from pathlib import Path

import pytest
from kfctl.actions.diagnostics.events import show_events
from kfctl.api import credentials
from kubefort.model.hosts.status import Event
from kubefort.system.retry import within

from tests.support.kfctl.fake_coordinator import Running


async def test_events_are_not_repeated_after_reconnect(
    coordinator: Running, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "kfctl.json"
    credentials.save(config, coordinator.operator())
    coordinator.fake.events = [Event(1000.0, "w1", "Drift", "first"), Event(999.5, "w2", "Drift", "second")]
    following = asyncio.create_task(show_events(config, "", "text", follow=True))

    async def until_asked_again() -> None:
        while len(coordinator.fake.requests("WatchEvents")) < 3:
            await asyncio.sleep(0.05)

    await within(60, until_asked_again())
    following.cancel()
    await asyncio.wait({following})
    shown = capsys.readouterr().out
    assert (shown.count("first"), shown.count("second")) == (1, 1)
