"""The termination logs of exited components, in each run mode."""

import json
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.settings.cluster import Cluster, ComponentSettings, RunMode
from kubefort_agent.core.reconcile.report import REPORT_INTERVAL_S, SLOW_S, StatusReporter
from kubefort_agent.core.watchers.termination_log import TerminationLogs
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.processes import process

DEAD = Condition("etcd", False, "not running")
LOG = "/var/log/pods/kube-system_etcd-cp1_{}/etcd/{}.log"
Place = Callable[[str, str], Path]


def spec(mode: RunMode = "static-pod") -> NodeSpec:
    cluster = Cluster("v1.36.2", components={"etcd": ComponentSettings(run_mode=mode)})
    return NodeSpec(1, cluster, Node("cp1", "192.0.2.1", "control-plane"), "node")


def entry(message: str, **fields: str) -> str:
    """Return a journal entry as journalctl prints it."""
    return json.dumps({"__CURSOR": "s=1", "__REALTIME_TIMESTAMP": "5000000", "MESSAGE": message, **fields})


def run(id: str, *lines: str, failed: bool = True) -> str:
    """Return the journal entries of one run of a unit, with systemd's messages around them."""
    systemd = {"_PID": "1", "INVOCATION_ID": id}
    end = [entry("Failed with result 'exit-code'.", UNIT_RESULT="exit-code", **systemd)] if failed else []
    own = (entry(line, _PID="7", _SYSTEMD_INVOCATION_ID=id) for line in lines)
    return "\n".join((entry("Started.", **systemd), *own, *end))


async def test_static_pod_logs_of_recent_runs_are_read_in_order(host: Host, place: Place) -> None:
    for age, (pod, start, said) in enumerate((("b", 1, "now"), ("b", 0, "before"), ("a", 7, "long ago"))):
        log = place(LOG.format(pod, start), f"2026-12-22T14:45:20.13Z stderr F {said} it ended\n")
        os.utime(log, (1000 - age, 1000 - age))
    (found,) = await TerminationLogs(host.root, first_read_after_s=0.0).add(spec(), (DEAD,))
    assert found.log == ("long ago it ended", "before it ended", "now it ended")
    assert found.restarts == 1


async def test_lines_from_before_the_boot_are_not_quoted(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kubefort.system.startup.age_s", lambda _: 60.0)
    for start, (age_s, said) in enumerate(((300, "before the boot"), (10, "since the boot"))):
        written_at = datetime.now(UTC) - timedelta(seconds=age_s)
        place(LOG.format("a", start), f"{written_at:%FT%TZ} stderr F {said}\n")
    (found,) = await TerminationLogs(host.root, first_read_after_s=0.0).add(spec(), (DEAD,))
    assert found.log == ("since the boot",)


async def test_unit_log_is_read_from_the_journal(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("journalctl", entry("panic: cannot use none as id"))
    binaries.add("systemctl", lambda argv: "4" if {"--property=NRestarts", "etcd.service"} <= set(argv) else "")
    (found,) = await TerminationLogs(host.root, first_read_after_s=0.0).add(spec("systemd"), (DEAD,))
    assert found.restarts == 4
    assert found.log == ("panic: cannot use none as id",)
    assert "--unit=etcd.service" in binaries.calls("journalctl")[0]


async def test_containerd_is_reported_if_it_caused_kubelet_to_exit(host: Host, binaries: FakeBinaries) -> None:
    said = {
        "--unit=containerd.service": run("a", "containerd: an error without a signature"),
        "--unit=kubelet.service": entry("validate CRI v1 runtime API"),
    }
    binaries.add("journalctl", lambda argv: next(log for unit, log in said.items() if unit in argv))
    found = await TerminationLogs(host.root, first_read_after_s=0.0).add(
        spec(), (Condition("kubelet", False), Condition("etcd", True))
    )
    assert [(each.name, each.ok) for each in found] == [("kubelet", False), ("etcd", True), ("containerd", False)]


@pytest.mark.parametrize("name", ["kubelet", "containerd", "docker"])
@pytest.mark.parametrize(
    ("journal", "log"),
    [
        ([run("a", "no space left on device"), run("b", "why"), run("c", "I0101 starting", failed=False)], ("why",)),
        ([run("a", "E0101 why", "I0101 stopping", 'time="1" level=info msg=bye')], ("E0101 why",)),
        ([run("a", "panic: why", "", "goroutine 1 [running]:", "main.main()", "\tmain.go:1")], ("panic: why",)),
        ([run("a")], ("Started.", "Failed with result 'exit-code'.")),
    ],
)
async def test_unit_log_ends_with_its_own_last_error(
    host: Host, binaries: FakeBinaries, name: str, journal: list[str], log: tuple[str, ...]
) -> None:
    binaries.add("journalctl", lambda argv: "\n".join(journal) if f"--unit={name}.service" in argv else "")
    (found,) = await TerminationLogs(host.root, first_read_after_s=0.0).add(spec(), (Condition(name, False),))
    assert found.log == log


async def test_healthy_or_hung_component_has_no_termination_log(host: Host, place: Place) -> None:
    place(LOG.format("a", 0), "2026-12-22T14:45:20.13Z stderr F old\n")
    logs = TerminationLogs(host.root, first_read_after_s=0.0)
    assert (await logs.add(spec(), (Condition("etcd", True),)))[0].log == ()
    process(host.root, 7, "etcd", started=100)
    for uptime, log in ((110, ("old",)), (130, ())):
        place("/proc/uptime", f"{uptime}.0 0")
        assert (await logs.add(spec(), (DEAD,)))[0].log == log


async def test_log_is_not_read_during_a_quick_restart(host: Host, place: Place) -> None:
    place(LOG.format("a", 0), "2026-12-22T14:45:20.13Z stderr F old\n")
    assert (await TerminationLogs(host.root).add(spec(), (DEAD,)))[0].log == ()


def test_each_new_cause_emits_one_event(monkeypatch: pytest.MonkeyPatch) -> None:
    report, now = StatusReporter("cp1"), [1000.0]
    monkeypatch.setattr("kubefort_agent.core.reconcile.report.time.time", lambda: now[0])
    monkeypatch.setattr("kubefort_agent.core.reconcile.report.time.monotonic", lambda: now[0])
    empty, unknown = "panic: cannot use none as id", "who knows 17"
    for after, line in (
        (0, unknown),
        (1, empty),
        (1, empty),
        (SLOW_S, unknown),
        (1, "who knows 18"),
        (REPORT_INTERVAL_S, unknown),
    ):
        now[0] += after
        report.conditions((Condition("etcd", False, log=("before", line)),))
    assert [(event.reason, event.message) for event in report.events] == [
        ("ComponentExited", "etcd exited: the write-ahead log is empty"),
        ("ComponentExited", "etcd exited: who knows 17"),
        ("ComponentExited", "etcd exited: who knows 17"),
    ]
    assert report.events[0].diff == ("before", empty)


@pytest.mark.parametrize(("generation", "has_log"), [(1, True), (2, False)])
async def test_healthy_moment_of_a_crash_loop_does_not_delay_its_log(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch, generation: int, has_log: bool
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0, time=lambda: 0.0)
    monkeypatch.setattr("kubefort_agent.core.watchers.termination_log.time", clock)
    place(LOG.format("a", 0), "2026-12-22T14:45:20.13Z stderr F it ended\n")
    logs = TerminationLogs(host.root, first_read_after_s=5.0)
    await logs.add(spec(), (DEAD,))
    later = replace(spec(), generation=generation)
    await logs.add(later, (Condition("etcd", True, process="7@1"),))
    clock.monotonic = lambda: 6.0
    (condition,) = await logs.add(later, (DEAD,))
    assert bool(condition.log) == has_log
