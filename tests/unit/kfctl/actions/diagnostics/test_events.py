"""`kfctl events --follow` across reconnects."""

import asyncio
import contextlib

from kfctl.actions.diagnostics.events import show_events
from kubefort.model.hosts.status import Event

from tests.support.kfctl import calls


def test_events_are_not_repeated_after_reconnect(cluster, capsys):
    def add(message, age_s):
        cluster.coordinator.records.add_event(Event(cluster.now - age_s, "w1", "Drift", message))

    async def follow():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(30):
                await show_events(cluster.admin_config, "w1", "text", follow=True)

    def restart_coordinator():
        cluster.simulation.kill_coordinator(cluster.simulation.leader)
        cluster.simulation.start_coordinator(cluster.simulation.leader)

    requests = calls.record(cluster, "WatchEvents")
    add("<first>", 0)
    add("<second>", 0.5)
    cluster.later(5, restart_coordinator)
    cluster.later(20, lambda: add("<third>", 60))
    cluster.do(follow)
    shown = capsys.readouterr().out
    assert (len(requests), [shown.count(text) for text in ("<first>", "<second>", "<third>")]) == (2, [1, 1, 1])
