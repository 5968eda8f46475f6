"""The event of a boot. The host is a directory, and a script on PATH prints systemd's jobs."""

import errno

import pytest
from kubefort.system import files, paths, shutdown
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.reboot.boot_event import MAX_UNSENT, BootWatcher
from kubefort_agent.system import Host

from tests.support.paths import REPOSITORY

CLEAN, UNCLEAN, UNKNOWN = ("Normal", "clean shutdown"), ("Warning", "lost power"), ("Normal", "did not see")


class Machine:
    def __init__(self, root):
        self.host, self.boots = Host(root), 0

    async def boot(self):
        self.boots += 1
        files.write(self.host.root / "proc/sys/kernel/random/boot_id", f"boot-{self.boots}\n")
        await self.start_agent()

    async def start_agent(self):
        self.report = StatusReporter("w1", self.host.root)
        self.watcher = BootWatcher(Scope(self.host, self.report, lambda: None))
        await self.watcher.check()

    async def stop_agent(self, jobs="", code=0):
        files.write(self.host.root / "systemctl", f"#!/bin/sh\necho '{jobs}'; exit {code}\n", 0o755)
        await self.watcher.stop()
        self.kill_agent()

    def kill_agent(self):
        """Do what the unit does after the agent's process has ended."""
        unit = (REPOSITORY / "packaging/systemd/kubefort-agent.service").read_text()
        assert f"\nExecStopPost=-/bin/rm -f {paths.AGENT_RUNNING}\n" in unit
        files.remove(self.host.path(paths.AGENT_RUNNING))

    def send(self):
        """Empty the queue as the link does, and return what each event says."""
        events = list(self.report.events)
        self.report.events.clear()
        assert all(event.reason == "Booted" for event in events)
        return [
            next((event.kind, words) for _, words in (CLEAN, UNCLEAN, UNKNOWN) if words in event.message)
            for event in events
        ]


@pytest.fixture
async def machine(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(shutdown, "ANNOUNCE_S", 60.0)
    machine = Machine(tmp_path)
    await machine.boot()
    assert machine.send() == []  # a join or a self-upgrade is no boot
    return machine


@pytest.mark.parametrize(
    ("jobs", "code", "expected"),
    [
        ("7 reboot.target start waiting", 0, CLEAN),
        ("7 poweroff.target start waiting", 0, CLEAN),
        ("7 kubefort-agent.service stop running", 0, UNKNOWN),
        ("", 1, UNKNOWN),
    ],
)
async def test_a_shutdown_is_clean_only_if_the_agent_saw_it(machine, jobs, code, expected):
    await machine.stop_agent(jobs, code)
    await machine.boot()
    assert machine.send() == [expected]


async def test_a_killed_agent_is_no_loss_of_power(machine):
    machine.kill_agent()
    await machine.start_agent()
    assert machine.send() == []
    machine.kill_agent()
    await machine.boot()
    assert machine.send() == [UNKNOWN]


async def test_an_earlier_shutdown_does_not_hide_a_loss_of_power(machine):
    await machine.stop_agent("7 soft-reboot.target start waiting")
    await machine.start_agent()
    await machine.boot()
    assert machine.send() == [UNCLEAN]


async def test_restarts_of_the_agent_neither_lose_nor_repeat_the_event(machine):
    await machine.boot()
    await machine.stop_agent()
    await machine.start_agent()
    await machine.watcher.check()
    assert machine.send() == [UNCLEAN]
    await machine.stop_agent()
    await machine.start_agent()
    assert machine.send() == []

    await machine.boot()
    assert machine.send() == [UNCLEAN]
    await machine.watcher.check()
    machine.kill_agent()
    await machine.start_agent()
    assert machine.send() == []


async def test_a_host_that_keeps_booting_without_a_coordinator_reports_only_the_last_boots(machine):
    for _ in range(MAX_UNSENT + 2):
        await machine.boot()
    await machine.stop_agent("7 reboot.target start waiting")
    await machine.boot()
    assert machine.send() == [UNCLEAN] * (MAX_UNSENT - 1) + [CLEAN]


async def test_a_full_disk_only_delays_the_event(machine, monkeypatch):
    write = files.write

    def fail_in_state(path, *arguments):
        if path.is_relative_to(machine.host.path(paths.STATE)):
            raise OSError(errno.ENOSPC, "No space left on device")
        write(path, *arguments)

    with monkeypatch.context() as full:
        full.setattr(files, "write", fail_in_state)
        await machine.boot()
        assert machine.send() == []
    await machine.watcher.check()
    assert machine.send() == [UNCLEAN]


@pytest.mark.parametrize("content", [b"", b"\0\0", b'{"boot_id": 1}', b'{"boot_id": "\xff"}'])
async def test_a_damaged_record_proves_nothing(machine, content):
    machine.host.path(paths.LAST_BOOT).write_bytes(content)
    await machine.boot()
    assert machine.send() == []
    await machine.boot()
    assert machine.send() == [UNCLEAN]
