"""A host that does not answer a check delays only the first caller."""

import asyncio

import pytest
from kubefort_coordinator.core.agents.questions import RemoteChecks
from kubefort_coordinator.core.util.notifier import Notifier


async def test_silent_host_is_not_waited_for_again_until_it_answers() -> None:
    checks: RemoteChecks[None, str] = RemoteChecks(lambda _: Notifier())
    for timeout in (0.0, 3600.0):
        with pytest.raises(TimeoutError):
            await checks.ask("w1", None, timeout, if_silent=0.0)
    (overdue,) = checks.pending("w1")
    checks.answer("w1", overdue, "late")

    asking = asyncio.create_task(checks.ask("w1", None, 3600.0, if_silent=0.0))
    await asyncio.wait({asking}, timeout=0.05)
    (current,) = checks.pending("w1")
    checks.answer("w1", current, "fine")
    assert await asking == "fine"
