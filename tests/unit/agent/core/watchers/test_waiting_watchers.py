"""Watchers that wait: for Kubernetes after a boot, and for a spec that needs them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.system import startup
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers import boot_phase
from kubefort_agent.core.watchers.boot_phase import BootPhase
from kubefort_agent.core.watchers.supervision import Watchers
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import make_spec
from tests.support.booted import boot
from tests.support.servers.processes import eventually

SPEC = make_spec()
STARTING = (Condition("kubelet", ok=True), Condition("etcd", ok=False))
HEALTHY = (Condition("kubelet", ok=True), Condition("etcd", ok=True))


@pytest.mark.parametrize(("seconds_ago", "left"), [(5, startup.WINDOW_S - 5), (startup.WINDOW_S + 1, 0), (-500, 0)])
def test_the_window_counts_from_the_start_of_systemd(tmp_path: Path, seconds_ago: float, left: float) -> None:
    assert startup.seconds_left(tmp_path) == 0
    boot(tmp_path, seconds_ago)
    assert startup.seconds_left(tmp_path) == left


def test_the_phase_ends_for_good_once_the_components_are_healthy(tmp_path: Path) -> None:
    boot(tmp_path, 5)
    report = StatusReporter("cp1")
    phase = BootPhase(tmp_path, report, lambda: SPEC)
    lasts = []
    for conditions in ((), STARTING, HEALTHY, STARTING):
        report.conditions(conditions)
        lasts.append(phase.is_under_way())
    assert lasts == [True, True, False, False]


def test_a_new_spec_ends_the_phase_and_a_joining_host_has_none(tmp_path: Path) -> None:
    boot(tmp_path, 5)
    specs = [SPEC]
    phase = BootPhase(tmp_path, StatusReporter("cp1"), lambda: specs[-1])
    specs.append(replace(SPEC, generation=2, stage="etcd"))
    assert not phase.is_under_way()
    assert not BootPhase(tmp_path, StatusReporter("cp1"), lambda: specs[-1]).is_under_way()


class Urgent(HostWatcher):
    name = "urgent"
    interval_s = 0.001
    checks = 0

    async def check(self) -> None:
        self.checks += 1


class Patient(Urgent):
    name = "patient"
    waits_at_boot = True


class OnRequest(Urgent):
    name = "on-request"

    def is_needed(self, spec: NodeSpec) -> bool:
        return spec.generation == 3


@contextlib.asynccontextmanager
async def running(watchers: Watchers) -> AsyncIterator[None]:
    task = asyncio.create_task(watchers.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def more_checks(watcher: Urgent, count: int = 20) -> None:
    wanted = watcher.checks + count

    async def has_checked() -> None:
        assert watcher.checks >= wanted

    await eventually(has_checked)


async def test_only_the_patient_watchers_wait_at_a_boot(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boot_phase, "POLL_S", 0.01)
    boot(host.root, 0)
    report = StatusReporter("cp1")
    watchers = Watchers((Urgent, Patient), Scope(host, report, lambda: SPEC))
    async with running(watchers):
        await more_checks(watchers[Urgent])
        assert watchers[Patient].checks == 0
        report.conditions(HEALTHY)
        await more_checks(watchers[Patient])


async def test_a_watcher_that_is_not_needed_checks_once_for_each_spec(host: Host) -> None:
    specs = [SPEC]
    watchers = Watchers((Urgent, OnRequest), Scope(host, StatusReporter("cp1"), lambda: specs[-1]))
    async with running(watchers):
        await more_checks(watchers[Urgent])
        assert watchers[OnRequest].checks == 1
        specs.append(replace(SPEC, generation=2))
        watchers.spec_changed()
        await more_checks(watchers[Urgent])
        assert watchers[OnRequest].checks == 2
        specs.append(replace(SPEC, generation=3))
        watchers.spec_changed()
        await more_checks(watchers[OnRequest])
