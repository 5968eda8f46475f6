"""`status` and `doctor` in a large fleet. Its workers are only records, sessions and Nodes, which cost little."""

import asyncio

import kubefort
import pytest
from kfctl.output import status
from kubefort.model import document
from kubefort.model.hosts.status import CertificateState, Check, Condition, Facts, NodeStatus
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.health import EXPIRES_SOON_S, HostHealth
from kubefort.model.reports.overview import Overview
from kubefort_coordinator.core.agents.questions import RemoteChecks
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.notifier import Notifier
from kubefort_coordinator.lifecycle.health import cluster as api_checks
from kubefort_coordinator.lifecycle.health import hosts
from kubefort_coordinator.lifecycle.health import overview as checked_overviews
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.diagnosis.groups import MAX_GROUPS
from msgspec.structs import replace

from tests.explore.orders import no_answer
from tests.support.coordinator.health import add_policy, checked, set_conditions

DNS = (Check("DNSTimeout", "error", "no response"),)
SCREEN = HostQuery(limit=20)
READY = {"conditions": [{"type": "Ready", "status": "True"}]}


class Fleet:
    """Hosts that answer at once, except the `frozen` ones and the `slow` ones, which only acknowledge."""

    def __init__(self, cluster):
        self.cluster, self.coordinator = cluster, cluster.coordinator
        self.names, self.asked = ["cp1"], []
        self.frozen, self.slow = set(), set()
        self.checks = self.coordinator.questions.health = RemoteChecks(self._wake)
        cluster.host("cp1").answers["health"] = no_answer  # `_respond` answers for it too
        cluster.api.pin("daemonsets", cluster.api.get("daemonsets", "kube-proxy", "kube-system"), {})

    def grow(self, count):
        api = self.cluster.api
        with self.coordinator.publisher.transaction():
            for index in range(len(self.names), count):
                name, address = f"h-{index}", f"10.1.{index >> 8}.{index & 255}"
                facts, labels = Facts(name, name, address), {"zone": "ab"[index % 2]}
                host = HostRecord(name, "worker", address, facts, index, "node", ("key",), labels, joined=True)
                self.coordinator.records.put_host(host)
                self.coordinator.sessions.connected(name)
                self.names.append(name)
                node = {"metadata": {"name": name}, "spec": {"taints": []}, "status": READY}
                api.add({"apiVersion": "v1", "kind": "Node", **node}, pinned=True)
        for name in self.names[1:]:
            self.report(name)
        self.cluster.wait()

    def report(self, name, checks=(), **fields):
        if name == "cp1":
            self.cluster.host(name).edit_status = lambda _, usual: replace(usual, checks=checks, **fields)
            self.cluster.wait()
            return
        generation, facts = self.coordinator.publisher.generation(name), Facts(name, name, "")
        found = NodeStatus(generation, True, facts, version=kubefort.__version__, checks=checks, **fields)
        self.coordinator.sessions.status(name, found)

    def answer(self, name, checks=()):
        """Answer the oldest question, as a frozen or slow host does at last."""
        self.checks.answer(name, next(iter(self.checks.pending(name))), HostHealth(checks=checks))

    def _wake(self, name):
        self.asked.append(name)
        self.cluster.later(0, lambda: self._respond(name))
        return Notifier()

    def _respond(self, name):
        reported = self.coordinator.sessions.session(name).status
        for id in () if name in self.frozen else self.checks.pending(name):
            self.checks.acknowledge(name, id)
            if name not in self.slow:
                self.checks.answer(name, id, HostHealth(reported.conditions, checks=reported.checks or ()))

    def unchecked(self):
        """Return the overview that needs no check, without hosts."""
        response = self.cluster.call("GetOverview", query=NO_HOSTS)
        return document.decode(response.overview, Overview, "the overview")

    def found(self, query=SCREEN, *, thorough=False, within=None):
        began = self.cluster.now
        overview = checked(self.cluster, query, thorough=thorough)
        assert within is None or self.cluster.now - began < within
        return [(finding.reason, finding.severity, len(finding.hosts)) for finding in overview.findings]


@pytest.fixture
def large(simulate):
    """Sixty hosts."""
    fleet = Fleet(simulate(1, 0, vip=None))
    settings = fleet.coordinator.records.require_cluster().cluster
    fleet.coordinator.publisher.update_cluster(cluster=replace(settings, pod_network="manifest"))
    fleet.grow(60)
    api = fleet.cluster.api
    dns_pod = next(pod for pod in api.all("pods") if pod["metadata"]["name"].startswith("coredns"))
    api.pin("pods", dns_pod, {"spec": {"nodeName": "h-55"}})  # so that DNS does not depend on cp1
    return fleet


def slow_down_api(monkeypatch, seconds):
    check_api = api_checks.check_api

    async def slowly(*arguments):
        await asyncio.sleep(seconds)
        return await check_api(*arguments)

    monkeypatch.setattr(api_checks, "check_api", slowly)


def test_the_cost_of_status_does_not_grow_with_the_fleet(large, monkeypatch):
    rebuilt, row_of, costs = [], host_rows.row_of, []

    def counted(host, *more):
        rebuilt.append(host.name)
        return row_of(host, *more)

    monkeypatch.setattr(host_rows, "row_of", counted)
    for count in (60, 300):
        large.grow(count)
        large.unchecked()
        del rebuilt[:], large.asked[:]
        overview = checked(large.cluster, SCREEN)
        costs.append((len(large.asked), len(rebuilt), len(document.encode(overview))))
        assert (overview.findings, overview.summary.states) == ((), {"Ready": count})
        assert (overview.health.answered, overview.health.max_age) == (21, 70)
    assert costs[0][:2] == costs[1][:2] == (21, 21)
    assert costs[1][2] < 1.05 * costs[0][2]


def test_the_same_problem_on_many_hosts_is_one_finding_whatever_is_selected(large, monkeypatch):
    monkeypatch.setattr(checked_overviews, "is_reachable", lambda _: asyncio.sleep(0, True))
    for name in large.names[10:50]:
        large.coordinator.sessions.disconnected(name)
    large.report("h-59", warnings=(Check("DiskSpace", "warning", "the disk is nearly full"),))
    expected = [("AgentDisconnected", "error", 40), ("HostCheckFailed", "warning", 1)]
    for query in (SCREEN, NO_HOSTS, HostQuery(names=("h-1",))):
        assert large.found(query, within=1) == expected
    overview = checked(large.cluster, SCREEN)
    assert [host.name for host in overview.hosts] == large.names[10:30]
    assert len(status.page(overview, overview.findings).splitlines()) < 40


def test_a_host_stays_unreachable_however_long_the_check_takes(large, monkeypatch):
    slow_down_api(monkeypatch, checked_overviews.PROBE_MAX_AGE_S + 1)
    large.coordinator.sessions.disconnected("h-1")
    assert large.found(thorough=True) == [("HostUnreachable", "error", 1)]


def test_hosts_that_are_not_asked_are_judged_by_their_own_check(large):
    for name in large.names[30:]:
        large.report(name, DNS)
    large.report("h-29", None)
    assert large.found(HostQuery(names=("h-1",))) == [("DNSTimeout", "error", 30), ("HealthCheckPending", "warning", 1)]
    assert large.asked == ["cp1", "h-1"]
    assert [host.name for host in checked(large.cluster, HostQuery(states=("NotReady",))).hosts] == large.names[30:]


def test_a_frozen_or_slow_host_is_reported_and_not_waited_for(large):
    large.frozen, large.slow = {"h-1"}, {"h-2"}
    late = [("AgentNotResponding", "warning", 1), ("HealthCheckPending", "warning", 1)]
    query = HostQuery(names=tuple(large.names[:10]))
    assert large.found(query, within=1) == late
    large.report("h-2", DNS)  # the result of its check
    assert large.found(query, within=1) == [*late, ("DNSTimeout", "error", 1)]
    large.cluster.wait(hosts.SILENT_ERROR_S)
    assert ("AgentNotResponding", "error", 1) in large.found(query, within=1)


def test_status_waits_for_the_verdict_if_most_hosts_are_still_checking(large):
    large.slow = set(large.names)
    large.cluster.later(1.5, lambda: [large.answer(name, DNS) for name in large.asked])
    assert large.found() == [("DNSTimeout", "error", 21)]


def test_doctor_asks_every_selected_host(large):
    large.frozen = {"h-59"}
    assert large.found(HostQuery(selector="zone=b", limit=0), thorough=True) == [("AgentNotResponding", "error", 1)]
    assert large.asked == ["cp1", *large.names[1::2]]


def test_a_host_that_missed_a_check_is_reported_whatever_is_selected(large):
    large.frozen, silent = {"h-59"}, [("AgentNotResponding", "error", 1)]
    assert large.found(NO_HOSTS, thorough=True) == silent
    assert large.found(HostQuery(names=("h-1",)), within=1) == silent
    large.answer("h-59")
    assert large.found(HostQuery(names=("h-1",))) == []


def test_a_slow_api_is_waited_for_if_it_can_explain_a_dns_failure(large, monkeypatch):
    slow_down_api(monkeypatch, 1.5)
    add_policy(large.cluster, "kube-system")
    for name in large.names:
        large.report(name, DNS)
    assert ("DNSTimeout", "warning", 60) in large.found()


def test_a_dead_api_is_not_waited_for_if_it_cannot_change_the_verdict(large, monkeypatch):
    slow_down_api(monkeypatch, api_checks.API_TIMEOUT_S)
    large.report("cp1", conditions=(Condition("kube-apiserver", False, "no response"),))
    assert large.found(within=1) == [("ComponentUnhealthy", "error", 1), ("HealthCheckPending", "warning", 0)]


def test_nodes_that_are_not_ready_are_one_finding(large):
    for name in large.names:
        set_conditions(large.cluster, name, {"type": "Ready", "status": "False", "message": "PLEG is not healthy"})
    assert large.found() == [("NodeNotReady", "error", 60)]


def test_a_long_list_arrives_in_pages_and_in_order(large, monkeypatch):
    def listed():
        return [(host.name, host.state) for host in checked(large.cluster).hosts]

    large.report("h-58", DNS)
    large.coordinator.sessions.disconnected("h-40")
    whole = listed()
    assert (len(whole), whole[:3]) == (60, [("h-58", "NotReady"), ("h-40", "Unreachable"), ("cp1", "Ready")])
    monkeypatch.setattr(checked_overviews, "PAGE_BYTES", 3000)
    assert listed() == whole


def test_the_passing_of_time_alone_changes_the_findings(large):
    expiring = CertificateState("kubelet", "kubernetes", "id", 0.0, large.cluster.now + EXPIRES_SOON_S + 600)
    large.report("h-50", certificates=(expiring,))
    assert large.unchecked().findings == ()
    large.cluster.wait(601)
    (group,) = large.unchecked().findings
    assert (group.reason, group.hosts) == ("CertificateExpiring", ("h-50",))


def test_hosts_cannot_hide_an_error_behind_many_warnings(large):
    for name in large.names[:50]:
        large.report(name, warnings=tuple(Check(f"{name}-{number}", "warning", "odd") for number in range(5)))
    large.report("h-59", conditions=(Condition("kubelet", False),))
    overview = large.unchecked()
    assert len(overview.findings) <= MAX_GROUPS + 2
    assert [finding.hosts for finding in overview.findings if finding.severity == "error"] == [("h-59",)]


def test_a_host_that_was_asked_as_the_time_ran_out_is_not_slow(large, monkeypatch):
    monkeypatch.setattr(hosts, "AT_ONCE", 2)
    large.slow = set(large.names)
    large.cluster.later(2.5, lambda: large.answer("h-1"))
    answers = large.cluster.do(hosts.ask(large.coordinator, large.names, hosts.AnswerTimeouts(total_s=3.0)))
    assert (answers.checking, large.asked) == (["cp1"], ["cp1", "h-1", "h-2"])


def test_doctor_names_the_hosts_that_it_had_no_time_for_and_continues_with_them(large, monkeypatch):
    monkeypatch.setattr(hosts, "AT_ONCE", 1)
    large.slow = {"h-8", "h-9"}
    large.cluster.later(5, lambda: large.answer("h-8"))
    assert ("HealthCheckPending", "warning", 50) in large.found(thorough=True)
    large.slow, large.asked = set(), []
    large.found(thorough=True)
    assert large.asked == ["cp1", *large.names[10:], *large.names[1:10]]


def test_the_last_check_is_included_on_request_while_it_is_recent(large):
    def reasons(**fields):
        answer = large.cluster.call("GetOverview", query=NO_HOSTS, **fields)
        return [finding.reason for finding in document.decode(answer.overview, Overview, "the overview").findings]

    large.report("h-58", DNS)
    assert reasons(check_health=True) == reasons(with_last_check=True) == ["DNSTimeout"]
    assert reasons() == []
    large.cluster.wait(71)
    assert reasons(with_last_check=True) == []


def test_only_a_few_of_many_hosts_with_a_finding_are_examined_for_each_answer(large, monkeypatch):
    large.grow(300)
    for name in large.names[1:]:
        large.report(name, conditions=(Condition("kubelet", False),))
    large.unchecked()
    examined, examine = [], host_rows.hosts.examine
    monkeypatch.setattr(host_rows.hosts, "examine", lambda host, *more: examined.append(host) or examine(host, *more))
    assert [len(finding.hosts) for finding in large.unchecked().findings] == [299]
    assert len(examined) == 11
