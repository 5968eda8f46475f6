"""Kernel limits are raised, unless they are high enough, the owner sets them, or the host cannot."""

import shlex
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from kubefort_agent import desired
from kubefort_agent.core.resources.limits_at_boot import UNIT, LimitsAtBoot
from kubefort_agent.core.resources.sysctl import KernelLimit
from kubefort_agent.system import Host, kernel
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import make_spec

NAME = "fs.inotify.max_user_instances"
FILE = "/proc/sys/fs/inotify/max_user_instances"


async def converge(host: Host) -> None:
    for each in desired.resources(make_spec(), HostFacts(containerd_version="1.7.24")):
        if isinstance(each, KernelLimit) and await each.diff(host):
            await each.apply(host)
            assert (await each.diff(host), await each.undo(host)) == ((), ())


def limits_at_boot() -> LimitsAtBoot:
    resources = desired.resources(make_spec(), HostFacts(containerd_version="1.7.24"))
    (resource,) = (resource for resource in resources if isinstance(resource, LimitsAtBoot))
    return resource


def run_unit(host: Host) -> None:
    """Run the commands of the enabled unit as systemd would, but on the files below the test's root."""
    target = host.path(f"/etc/systemd/system/multi-user.target.wants/{UNIT}").readlink()
    for line in host.path(target).read_text().splitlines():
        if line.startswith("ExecStart="):
            command = line.removeprefix("ExecStart=").removeprefix("-").replace("$$", "$")
            arguments = shlex.split(command.replace("/proc/sys/", f"{host.root}/proc/sys/"))
            subprocess.run(arguments, check=True, env={"PATH": "/usr/bin:/bin"})


async def boot_without_the_agent(host: Host) -> None:
    resource = limits_at_boot()
    await resource.apply(host)
    assert await resource.diff(host) == ()
    run_unit(host)


@pytest.mark.parametrize("raise_limits", [converge, boot_without_the_agent])
@pytest.mark.parametrize(
    ("before", "path", "text", "after"),
    [
        ("128", "/etc/sysctl.conf", f"# {NAME} = 128", "8192"),
        ("256", "/usr/lib/sysctl.d/30-package.conf", f"{NAME} = 256", "8192"),
        ("65536", "/etc/sysctl.conf", "", "65536"),
        ("128", "/etc/sysctl.conf", f"{NAME}=128", "128"),
        ("256", "/etc/sysctl.d/10-own.conf", "-fs/inotify/max_user_instances = 256", "256"),
        ("256", "/run/sysctl.d/zz-own.conf", "fs.inotify.max_user_* = 256", "256"),
        ("256", "/etc/sysctl.d/own.conf", "fs.inotify.max_user_[iw]* = 256", "256"),
        ("256", "/etc/tuned/own/tuned.conf", f"[sysctl]\n{NAME}=256", "256"),
        ("256", "/etc/tuned/profiles/own/tuned.conf", f"[sysctl]\n{NAME} = 256", "256"),
        ("256", "/etc/ufw/sysctl.conf", "fs/inotify/max_user_instances=256", "256"),
        ("256", "/proc/cmdline", f"ro sysctl.{NAME}=256 quiet", "256"),
    ],
)
async def test_limit(
    host: Host,
    place: Callable[[str, str], Path],
    raise_limits: Callable[[Host], Awaitable[None]],
    *,
    before: str,
    path: str,
    text: str,
    after: str,
) -> None:
    place(FILE, before)
    place(path, text)
    await raise_limits(host)
    assert kernel.read_sysctl(NAME, host.root) == after


async def test_neighbor_table_is_still_cleaned_below_the_owners_maximum(
    host: Host, place: Callable[[str, str], Path]
) -> None:
    for family in (4, 6):
        place(f"/proc/sys/net/ipv{family}/neigh/default/gc_thresh2", "512")
        place(f"/proc/sys/net/ipv{family}/neigh/default/gc_thresh3", "4096")
    place("/etc/sysctl.conf", "net.ipv4.neigh.default.gc_thresh3 = 4096")
    await converge(host)
    found = [kernel.read_sysctl(f"net.ipv{v}.neigh.default.gc_thresh{n}", host.root) for v in (4, 6) for n in (2, 3)]
    assert found == ["512", "4096", "8192", "16384"]


async def test_limit_that_cannot_be_written_holds_nothing_back(
    host: Host, place: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    place(FILE, "128")
    monkeypatch.setattr(kernel, "write_sysctl", refuse)
    events = []
    host.event = lambda reason, *_: events.append(reason)
    await converge(host)
    await converge(host)
    assert events == ["LimitNotRaised"]


async def test_the_unit_follows_a_value_that_the_owner_sets_later(
    host: Host, place: Callable[[str, str], Path]
) -> None:
    resource = limits_at_boot()
    await resource.apply(host)
    place("/etc/sysctl.d/50-own.conf", "fs.* = 256\nvm.* = 256\nnet.* = 256")
    assert await resource.diff(host)
    await resource.apply(host)
    place(FILE, "256")
    run_unit(host)
    assert kernel.read_sysctl(NAME, host.root) == "256"
    assert "ExecStart=" in host.path(f"/etc/systemd/system/{UNIT}").read_text()


async def test_a_reset_removes_the_unit(host: Host) -> None:
    resource = limits_at_boot()
    steps = await resource.undo(host)
    await resource.apply(host)
    assert len(list(host.root.rglob("*.service"))) == 2
    for step in steps:
        await step.run(host)
    assert list(host.root.rglob("*.service")) == []
