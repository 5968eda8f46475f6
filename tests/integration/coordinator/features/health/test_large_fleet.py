"""`status` and `doctor` in a large fleet, through a real coordinator and client. The agents' sessions are scripted."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import kubefort
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.output import status
from kubefort.diagnosis import host_rows
from kubefort.diagnosis.cluster import diagnose
from kubefort.diagnosis.groups import MAX_GROUPS
from kubefort.diagnosis.hosts import EXPIRES_SOON_S
from kubefort.model import document
from kubefort.model.hosts.status import CertificateState, Check, Condition, Facts, NodeStatus
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.health import HostHealth
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.agents.questions import RemoteChecks
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.core.util.notifier import Notifier
from kubefort_coordinator.features.health import checker, cluster, hosts
from kubefort_coordinator.features.health import overview as checked_overviews

from tests.support.coordinator.running import Running

DNS = (Check("DNSTimeout", "error", "no response"),)
SCREEN = HostQuery(limit=20)


class Fleet(Notifier):
    """Hosts that answer at once, except the `frozen` ones and the `slow` ones, which only acknowledge."""

    def __init__(self, running: Running, client: Client) -> None:
        super().__init__()
        self.coordinator, self.client = running.world.coordinator, client
        self.names: list[str] = []
        self.asked: list[str] = []
        self.frozen, self.slow = set[str](), set[str]()
        self.coordinator.questions.health = RemoteChecks(self._wake)

    def grow(self, count: int) -> None:
        records, added = self.coordinator.records, range(len(self.names), count)
        with self.coordinator.publisher.transaction():
            records.put_cluster(ClusterRecord(Cluster("v1.36.2", pod_network="manifest"), "h-0", bootstrapped=True))
            for index in added:
                name, address = f"h-{index}", f"127.1.{index >> 8}.{index & 255}"
                role: Any = "worker" if index else "control-plane"
                facts, labels = Facts(name, name, address), {"zone": "ab"[index % 2]}
                records.put_host(HostRecord(name, role, address, facts, index, "node", ("key",), labels, joined=True))
                self.names.append(name)
                self.coordinator.sessions.connected(name)
        for name in self.names:
            self.report(name)

    def report(self, name: str, checks: tuple[Check, ...] | None = (), **fields: Any) -> None:
        generation, facts = self.coordinator.publisher.generation(name), Facts(name, name, "")
        found = NodeStatus(generation, True, facts, version=kubefort.__version__, checks=checks, **fields)
        self.coordinator.sessions.status(name, found)

    def _wake(self, name: str) -> Notifier:
        self.asked.append(name)
        asyncio.get_running_loop().call_soon(self._respond, name)
        return self

    def _respond(self, name: str) -> None:
        checks, reported = self.coordinator.questions.health, self.coordinator.sessions.session(name).status
        assert reported is not None
        for id in () if name in self.frozen else checks.pending(name):
            checks.acknowledge(name, id)
            if name not in self.slow:
                checks.answer(name, id, HostHealth(reported.conditions, checks=reported.checks or ()))

    async def found(self, query: HostQuery = SCREEN, *, thorough: bool = False) -> list[tuple[str, str, int]]:
        overview = await self.client.checked_overview(query, thorough=thorough)
        return [(each.reason, each.severity, len(each.hosts)) for each in diagnose(overview)]


@pytest.fixture
async def large(running: Running, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    """Sixty hosts. Nothing times out by itself, so a test hangs if the coordinator waits for what it must not."""
    monkeypatch.setattr(hosts, "ANSWER_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(hosts, "SILENT_ERROR_S", 1000.0)
    monkeypatch.setattr(cluster, "API_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(checker, "LARGE_AND_UNHEALTHY", hosts.AnswerTimeouts(0.5, 1.0, limit_s=1.0))
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        made = Fleet(running, client)
        made.grow(60)
        yield made


async def test_the_cost_of_status_does_not_grow_with_the_fleet(large: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    rebuilt, row_of, costs = list[str](), host_rows.row_of, []

    def counted(host: Any, *more: Any) -> host_rows.Row:
        rebuilt.append(host.name)
        return row_of(host, *more)

    monkeypatch.setattr(host_rows, "row_of", counted)
    for count in (60, 300):
        large.grow(count)
        await large.client.overview(NO_HOSTS)
        del rebuilt[:], large.asked[:]
        overview = await large.client.checked_overview(SCREEN)
        costs.append((len(large.asked), len(rebuilt), len(document.encode(overview))))
        assert (diagnose(overview), overview.summary.states) == ((), {"Ready": count})
        assert overview.health is not None
        assert (overview.health.answered, overview.health.max_age) == (21, 70)
    assert costs[0][:2] == costs[1][:2] == (21, 21)
    assert costs[1][2] < 1.05 * costs[0][2]


async def test_the_same_problem_on_many_hosts_is_one_finding_whatever_is_selected(large: Fleet) -> None:
    for name in large.names[10:50]:
        large.coordinator.sessions.disconnected(name)
    large.report("h-59", warnings=(Check("DiskSpace", "warning", "the disk is nearly full"),))
    expected = [("AgentDisconnected", "error", 40), ("HostCheckFailed", "warning", 1)]
    for query in (SCREEN, NO_HOSTS, HostQuery(names=("h-1",))):
        assert await large.found(query) == expected
    overview = await large.client.checked_overview(SCREEN)
    assert [host.name for host in overview.hosts] == large.names[10:30]
    assert len(status.page(overview).splitlines()) < 40


async def test_a_host_stays_unreachable_however_long_the_check_takes(
    large: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checked_overviews, "is_reachable", lambda _: asyncio.sleep(0, False))
    monkeypatch.setattr(checked_overviews, "PROBE_MAX_AGE_S", 0.0)
    large.coordinator.sessions.disconnected("h-1")
    assert await large.found(thorough=True) == [("HostUnreachable", "error", 1)]


async def test_hosts_that_are_not_asked_are_judged_by_their_own_check(large: Fleet) -> None:
    for name in large.names[30:]:
        large.report(name, DNS)
    large.report("h-29", None)
    query = HostQuery(names=("h-1",))
    assert await large.found(query) == [("DNSTimeout", "error", 30), ("HealthCheckPending", "warning", 1)]
    assert large.asked == ["h-0", "h-1"]
    overview = await large.client.checked_overview(HostQuery(states=("NotReady",)))
    assert [host.name for host in overview.hosts] == large.names[30:]


async def test_a_frozen_or_slow_host_is_reported_and_not_waited_for(large: Fleet) -> None:
    large.frozen, large.slow = {"h-1"}, {"h-2"}
    late = [("AgentNotResponding", "warning", 1), ("HealthCheckPending", "warning", 1)]
    query = HostQuery(names=tuple(large.names[:10]))
    assert await large.found(query) == late
    large.report("h-2", DNS)  # the result of its check
    assert await large.found(query) == [*late, ("DNSTimeout", "error", 1)]
    large.coordinator.questions.health.silent["h-1"] -= hosts.SILENT_ERROR_S
    assert ("AgentNotResponding", "error", 1) in await large.found(query)


async def test_status_waits_for_the_verdict_if_most_hosts_are_still_checking(large: Fleet) -> None:
    large.slow = {*large.names}
    checking = asyncio.create_task(large.found())
    assert not (await asyncio.wait({checking}, timeout=1.0))[0]
    checks = large.coordinator.questions.health
    for name in large.asked:
        checks.answer(name, next(iter(checks.pending(name))), HostHealth(checks=DNS))
    assert await checking == [("DNSTimeout", "error", 21)]


async def test_doctor_asks_every_selected_host(large: Fleet) -> None:
    large.frozen = {"h-59"}
    large.coordinator.questions.health.silent["h-59"] = time.monotonic() - hosts.SILENT_ERROR_S
    assert await large.found(HostQuery(selector="zone=b", limit=0), thorough=True) == [
        ("AgentNotResponding", "error", 1)
    ]
    assert large.asked == ["h-0", *large.names[1::2]]


async def test_a_host_that_missed_a_check_is_reported_whatever_is_selected(large: Fleet) -> None:
    large.frozen, silent = {"h-59"}, [("AgentNotResponding", "error", 1)]
    large.coordinator.questions.health.silent["h-59"] = time.monotonic() - hosts.SILENT_ERROR_S
    assert await large.found(NO_HOSTS, thorough=True) == silent
    assert await large.found(HostQuery(names=("h-1",))) == silent
    checks = large.coordinator.questions.health
    checks.answer("h-59", next(iter(checks.pending("h-59"))), HostHealth())
    assert await large.found(HostQuery(names=("h-1",))) == []


async def test_a_slow_api_is_waited_for_if_it_can_explain_a_dns_failure(
    large: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_api = cluster.check_api

    async def slowly(*arguments: Any) -> cluster.ApiResult:
        await asyncio.sleep(1.5)
        return await check_api(*arguments)

    async def has_policies(_: Any, *, routed: bool) -> bool:
        return True

    monkeypatch.setattr(cluster, "check_api", slowly)
    monkeypatch.setattr(cluster, "_has_network_policies", has_policies)
    for name in large.names:
        large.report(name, DNS)
    assert await large.found() == [("DNSTimeout", "warning", 60)]


async def test_a_dead_api_is_not_waited_for_if_it_cannot_change_the_verdict(
    large: Fleet, running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running.fakes.kubernetes, "get", lambda *_: asyncio.Event().wait())
    large.report("h-0", conditions=(Condition("kube-apiserver", False, "no response"),))
    assert await large.found() == [("ComponentUnhealthy", "error", 1), ("HealthCheckPending", "warning", 0)]


async def test_nodes_that_are_not_ready_are_one_finding(large: Fleet, running: Running) -> None:
    running.fakes.kubernetes.not_ready = "PLEG is not healthy"
    assert await large.found() == [("NodeNotReady", "error", 60)]


async def test_a_long_list_arrives_in_pages_and_in_order(large: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    large.report("h-58", DNS)
    large.coordinator.sessions.disconnected("h-40")

    def listed(overview: Overview) -> list[tuple[str, str]]:
        return [(host.name, host.state) for host in overview.hosts]

    whole = listed(await large.client.checked_overview())
    assert (len(whole), whole[:3]) == (60, [("h-58", "NotReady"), ("h-40", "Unreachable"), ("h-0", "Ready")])
    monkeypatch.setattr(checked_overviews, "PAGE_BYTES", 3000)
    assert listed(await large.client.checked_overview()) == whole


async def test_the_passing_of_time_alone_changes_the_findings(large: Fleet) -> None:
    now = large.coordinator.clock()
    expiring = CertificateState("kubelet", "kubernetes", "id", 0.0, now + EXPIRES_SOON_S + 600)
    large.report("h-50", certificates=(expiring,))
    assert (await large.client.overview(NO_HOSTS)).groups == ()
    large.coordinator.clock = lambda: now + 601
    (group,) = (await large.client.overview(NO_HOSTS)).groups
    assert (group.reason, group.hosts) == ("CertificateExpiring", ("h-50",))


async def test_hosts_cannot_hide_an_error_behind_many_warnings(large: Fleet) -> None:
    for name in large.names[:50]:
        large.report(name, warnings=tuple(Check(f"{name}-{n}", "warning", "odd") for n in range(5)))
    large.report("h-59", conditions=(Condition("kubelet", False),))
    overview = await large.client.overview(NO_HOSTS)
    assert len(overview.groups) <= MAX_GROUPS + 2
    assert [each.hosts for each in diagnose(overview) if each.severity == "error"] == [("h-59",)]


async def test_a_host_that_was_asked_as_the_time_ran_out_is_not_slow(
    large: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts, "AT_ONCE", 2)
    monkeypatch.setattr(hosts, "FAIR_SHARE", 0.67)
    large.slow, checks = {*large.names}, large.coordinator.questions.health
    asking = asyncio.create_task(hosts.ask(large.coordinator, large.names, hosts.AnswerTimeouts(total_s=6.0)))
    await asyncio.wait({asking}, timeout=4.0)
    checks.answer("h-1", next(iter(checks.pending("h-1"))), HostHealth())
    assert (await asking).checking == ["h-0"]
    assert large.asked == ["h-0", "h-1", "h-2"]


async def test_doctor_names_the_hosts_that_it_had_no_time_for_and_continues_with_them(
    large: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts, "AT_ONCE", 1)
    monkeypatch.setattr(checker, "THOROUGH", hosts.AnswerTimeouts(total_s=3.0))
    large.slow = {"h-9"}
    assert ("HealthCheckPending", "warning", 50) in await large.found(thorough=True)
    large.slow, large.asked = set(), []
    await large.found(thorough=True)
    assert large.asked == ["h-0", *large.names[10:], *large.names[1:10]]
