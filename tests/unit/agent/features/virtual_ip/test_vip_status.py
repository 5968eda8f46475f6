import asyncio
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.document import encode
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, Role, VirtualIP
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.virtual_ip.vip_status import VipWatcher, new_events
from kubefort_agent.system import Host
from kubefort_agent.vip import client

STARTED = 1_800_000_000.0  # 2027-01-15T08:00:00Z
OLD, NEW = STARTED - 3600, STARTED + 5


def event(time: float, reason: str, message: str) -> dict[str, object]:
    return {"time": time, "reason": reason, "message": message}


class Bench:
    """A VipWatcher whose fake kubefort-vip returns `status`."""

    def __init__(self) -> None:
        self.report = StatusReporter("cp1")
        self.status: dict[str, object] = {}
        self.spec = spec()
        self.watch = VipWatcher(Scope(Host(), self.report, lambda: self.spec))

    async def ask(self) -> dict[str, object]:
        return dict(self.status)

    async def poll(self, *events: dict[str, object], **status: object) -> list[tuple[str, str]]:
        self.status = {"events": list(events), **status} if events or status else {}
        self.report.events.clear()
        self.report.changed.clear()
        await self.watch.check_and_report()
        causes = [str(each["message"]) for each in events]
        return [
            (each.reason, next(cause for cause in causes[::-1] if cause in each.message)) for each in self.report.events
        ]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr("time.time", lambda: STARTED)
    made = Bench()
    monkeypatch.setattr(client, "status", made.ask)
    return made


def spec(role: Role = "control-plane", **changes: Any) -> NodeSpec:
    cluster = Cluster("v1.36.2", vip=VirtualIP("10.0.0.100"))
    settings: dict[str, Any] = {"generation": 1, "cluster": cluster, "node": Node("cp1", "10.0.0.1", role)}
    return NodeSpec(**{**settings, "stage": "node", **changes})


async def test_every_transition_is_an_event_with_its_reason(bench: Bench) -> None:
    assert await bench.poll(event(NEW, "Backup", "started"), state="backup") == []
    assert await bench.poll(event(NEW, "Backup", "started"), event(NEW, "Active", "no Active heard")) == [
        ("VipAcquired", "no Active heard")
    ]
    quick = (
        event(NEW, "Active", "no Active heard"),
        event(NEW, "Backup", "priority 254 heard"),
        event(NEW, "Active", "handed over"),
    )
    assert await bench.poll(*quick) == [("VipReleased", "priority 254 heard"), ("VipAcquired", "handed over")]
    assert await bench.poll(*quick, event(NEW, "Active", "no takeover: still Active")) == []


async def test_restarted_kubefort_vip_starts_a_new_event_list(bench: Bench) -> None:
    await bench.poll(event(NEW, "Backup", "started"), event(NEW, "Active", "no Active heard"))
    assert await bench.poll() == []
    assert await bench.poll(event(NEW, "Backup", "restarted")) == [("VipReleased", "restarted")]


async def test_events_from_before_the_agent_started_are_not_repeated(bench: Bench) -> None:
    assert (
        await bench.poll(event(OLD, "Active", "alone"), event(OLD, "Healthy", "good (answers 200)"), holder=True) == []
    )
    events = (
        event(OLD, "Active", "alone"),
        event(OLD, "Healthy", "good (answers 200)"),
        event(NEW, "Backup", "released"),
    )
    assert await bench.poll(*events) == [("VipReleased", "released")]


async def test_events_since_the_agent_started_are_reported_at_the_first_poll(bench: Bench) -> None:
    reported = await bench.poll(event(OLD, "Backup", "started"), event(NEW, "Active", "no Active heard"), holder=True)
    assert reported == [("VipAcquired", "no Active heard")]


async def test_health_change_is_an_event(bench: Bench) -> None:
    await bench.poll(event(NEW, "Backup", "started"))
    await bench.poll(event(NEW, "Backup", "started"), event(NEW, "Unhealthy", "bad (HTTP 500)"))
    (health,) = bench.report.events
    assert (health.reason, health.kind) == ("VipHealth", "Warning")
    assert "bad (HTTP 500)" in health.message


async def test_significant_status_change_is_sent_at_once(bench: Bench) -> None:
    await bench.poll(state="backup", holder=False, received=5)
    assert bench.report.changed.is_set()
    assert bench.report.status().vip["received"] == 5
    await bench.poll(state="backup", holder=False, received=50)
    assert not bench.report.changed.is_set()
    assert bench.report.status().vip["received"] == 50
    await bench.poll(state="active", holder=True, received=50)
    assert bench.report.changed.is_set()
    await bench.poll()
    assert bench.report.changed.is_set()
    assert bench.report.status().vip == {}


@pytest.mark.parametrize("busy", [True, False])
async def test_a_timeout_on_a_busy_host_leaves_the_holder_unknown(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, busy: bool
) -> None:
    async def slow() -> dict[str, object]:
        raise TimeoutError

    await bench.poll(state="active", holder=True)
    monkeypatch.setattr(client, "status", slow)
    monkeypatch.setattr(bench.report.grace, "is_busy", lambda: busy)
    await bench.poll()
    assert (bench.report.status().vip, bench.report.status().vip_unknown) == ({}, busy)
    assert bench.report.changed.is_set()


@pytest.mark.parametrize("changes", [{"role": "worker"}, {"stage": "etcd"}, {"cluster": Cluster("v1.36.2")}])
async def test_host_without_kubefort_vip_is_not_polled(bench: Bench, changes: dict[str, Any]) -> None:
    await bench.poll(state="active", holder=True)
    bench.spec = spec(**changes)
    await bench.watch.check_and_report()
    assert bench.report.status().vip == {}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("", "ab", "ab"),
        ("ab", "ab", ""),
        ("ab", "abc", "c"),
        ("abc", "bcd", "d"),
        ("abc", "xyz", "xyz"),
        ("aa", "aaa", "a"),
        ("ab", "", ""),
    ],
)
def test_new_events_returns_the_unseen_suffix(before: str, after: str, expected: str) -> None:
    assert "".join(new_events(list(before), list(after))) == expected


@pytest.mark.parametrize("status", ["[" * 60_000, r'{"reason": "\ud800"}'])
async def test_any_status_from_kubefort_vip_can_be_encoded(tmp_path: Path, status: str) -> None:
    """A compromised kubefort-vip must not be able to stop the agent or its stream."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(f'{{"status": {status}}}\n'.encode())
        writer.close()

    async with await asyncio.start_unix_server(answer, tmp_path / "vip.sock"):
        assert encode(await client.status(tmp_path / "vip.sock"))
