"""The reboot and package update resources, the update script, and the detection of a required reboot."""

import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, Balancer, BalancerKind, NodeSpec, RebootSpec
from kubefort.model.settings.cluster import ComponentSettings, RunMode
from kubefort.system import files
from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.desired import resources
from kubefort_agent.features.reboot import os_update
from kubefort_agent.features.reboot import resources as reboot
from kubefort_agent.system import Host, boot
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, W1, make_cluster, make_spec

REQUEST = RebootSpec(7, "reboot", "old")


@pytest.fixture
def binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory that comes first in PATH. Its systemctl reports no active unit."""
    directory = tmp_path / "bin"
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    monkeypatch.setattr(reboot, "SHUTDOWN_WAIT_S", 0.0)
    binary(directory, "systemctl", '[ "$1" = reboot ]')
    binary(directory, "busctl", """echo 's "sleep"'""")
    return directory


def binary(directory: Path, name: str, body: str) -> None:
    files.write(directory / name, f'#!/bin/sh\necho "{name} $*" >>{directory}/calls\n{body}\n', 0o755)


def calls(directory: Path) -> list[str]:
    return (directory / "calls").read_text().splitlines() if (directory / "calls").exists() else []


def machine(root: Path, current: RebootSpec | None, *, connected: bool = True, boot_id: str = "old") -> Host:
    files.write(root / "proc/sys/kernel/random/boot_id", f"{boot_id}\n")
    spec = cast(NodeSpec, SimpleNamespace(reboot=current, paused_until=0.0))
    return Host(root, current_spec=lambda: spec if connected else None)


async def test_only_the_named_boot_ends_and_only_while_the_coordinator_asks(tmp_path: Path, binaries: Path) -> None:
    resource = reboot.Rebooted(REQUEST)
    assert await resource.diff(machine(tmp_path, REQUEST, boot_id="new")) == ()
    for host in (machine(tmp_path, REQUEST, connected=False), machine(tmp_path, None)):
        assert await resource.diff(host)
        await resource.apply(host)
    assert "systemctl reboot" not in calls(binaries)
    await resource.apply(machine(tmp_path, REQUEST))
    assert calls(binaries)[-1] == "systemctl reboot"


@pytest.mark.parametrize(("name", "body"), [("busctl", """echo 's "shutdown:sleep"'"""), ("systemctl", "true")])
async def test_an_inhibitor_or_a_running_update_delays_it(tmp_path: Path, binaries: Path, name: str, body: str) -> None:
    binary(binaries, name, body)
    await reboot.Rebooted(REQUEST).apply(machine(tmp_path, REQUEST))
    assert "systemctl reboot" not in calls(binaries)


async def test_a_refused_reboot_is_an_error_unless_the_host_is_shutting_down(tmp_path: Path, binaries: Path) -> None:
    binary(binaries, "systemctl", "false")
    with pytest.raises(ResourceError) as raised:
        await reboot.Rebooted(REQUEST).apply(machine(tmp_path, REQUEST))
    assert raised.value.reason == reasons.REBOOT_FAILED
    binary(binaries, "busctl", "echo b true")
    await reboot.Rebooted(REQUEST).apply(machine(tmp_path, REQUEST))


def test_the_reboot_comes_last_and_stops_the_api_server_but_not_etcd() -> None:
    """Only the repairs of the bridge, the MTU and host ports follow, because they must hold back nothing."""
    facts = HostFacts(containerd_version="1.7.24")
    plane, worker = (resources(make_spec(node=node, reboot=REQUEST), facts)[-4] for node in (CP1, W1))
    assert worker == reboot.Rebooted(REQUEST)
    assert isinstance(plane, reboot.Rebooted)
    stopped = {each.key.split()[-1] for group in plane.stopped for each in group}
    assert stopped == {"kube-apiserver", "kube-controller-manager", "kube-scheduler"}


@pytest.mark.parametrize("kind", ["haproxy", "nginx"])
@pytest.mark.parametrize("mode", ["static-pod", "systemd", "docker"])
def test_in_every_run_mode_what_is_stopped_is_started_again(mode: RunMode, kind: BalancerKind) -> None:
    names = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", kind)
    cluster = make_cluster(load_balancer=kind, components=dict.fromkeys(names, ComponentSettings(run_mode=mode)))
    spec = make_spec(cluster, reboot=REQUEST, balancer=Balancer(kind, 8443, (CP1.address,)))
    more = (Artifact("image", kind, "4" * 64, 1, f"{kind}:1"), *(Artifact("binary", n, "5" * 64, 1) for n in names[:3]))
    spec = msgspec.structs.replace(spec, artifacts=(*spec.artifacts, *more))
    *wanted, last, _, _, _ = resources(spec, HostFacts(containerd_version="1.7.24"))
    assert isinstance(last, reboot.Rebooted)
    for name, each in zip(names, (each for group in last.stopped for each in group), strict=True):
        assert (name in each.key, each in wanted, type(each).stop is Resource.stop) == (True, True, False)


def update(root: Path, family: str) -> None:
    directory = Host(root).path(os_update.DIRECTORY)
    files.write(directory / "update", os_update.SCRIPT)
    subprocess.run(["sh", "update", family, "7"], cwd=directory, check=True, capture_output=True)


async def test_a_failed_update_reports_its_output_for_its_own_request_only(tmp_path: Path, binaries: Path) -> None:
    binary(binaries, "dnf", "echo no such mirror >&2; exit 1")
    update(tmp_path, "el")
    assert "--exclude=kubefort,kubelet,kubeadm,kubectl" in calls(binaries)[0].split()
    with pytest.raises(ResourceError, match="no such mirror"):
        await reboot.UpdatedPackages(RebootSpec(7, "update"), "el").diff(Host(tmp_path))
    assert await reboot.UpdatedPackages(RebootSpec(8, "update"), "el").diff(Host(tmp_path))


def test_an_interrupted_dpkg_run_is_finished_before_apt_upgrades(tmp_path: Path, binaries: Path) -> None:
    binary(binaries, "apt-config", "true")
    binary(binaries, "dpkg", "touch configured")
    binary(binaries, "apt-get", "case $* in *upgrade) [ -f configured ] || exit 100 ;; esac")
    update(tmp_path, "debian")
    assert os_update.exit_code(Host(tmp_path).path(os_update.DIRECTORY), 7) == 0


async def test_zypper_updates_all_but_the_kept_packages(tmp_path: Path, binaries: Path) -> None:
    table = "S | Repository | Name | Current\n--+--\nv | Main | kubefort  | 1\nv | Main | glibc     | 2"
    binary(binaries, "zypper", f"case $* in *list-updates) echo '{table}' ;; *' update '*) exit 102 ;; esac")
    update(tmp_path, "suse")
    assert calls(binaries)[-1] == "zypper --non-interactive update glibc"
    assert await reboot.UpdatedPackages(RebootSpec(7, "update"), "suse").diff(Host(tmp_path)) == ()


@pytest.mark.parametrize(
    ("running", "installed", "newer"),
    [
        ("6.1.0-9-amd64", "6.1.0-18-amd64", True),
        ("6.1.0-18-amd64", "6.1.0-9-amd64", False),
        ("6.1.0-18-amd64", "6.1.0-20-cloud-amd64", False),
        ("6.1.0-18-amd64", "6.12.38+deb13-amd64", True),
        ("6.8.0-45-generic", "6.8.0-45-generic.old", False),
        ("6.8.0-45-generic-64k", "6.8.0-100-generic-64k", True),
        ("5.14.0-427.el9.x86_64", "5.14.0-427.5.1.el9_4.x86_64", True),
        ("5.14.0-427.el9.x86_64", "5.14.0-503.el9.x86_64+debug", False),
        ("5.14.0-427.el9.x86_64", "5.14.0-503.el9.x86_64+rt", False),
        ("5.14.0-427.el9.aarch64+64k", "5.14.0-503.el9.aarch64", False),
        ("5.14.0-427.el9.aarch64+64k", "5.14.0-503.el9.aarch64+64k", True),
        ("5.14.0-427.el9.x86_64", "0-rescue-9f1c", False),
        ("5.14.21-150500.55.7-default", "5.14.21-150500.55.19-default", True),
        ("6.9.1-arch1-1", "linux", False),
        ("5.14.0-570.12.1.0.1.el9_6.x86_64", "5.15.0-302.167.6.el9uek.x86_64", False),
        ("5.15.0-302.167.6.el9uek.x86_64", "5.15.0-303.171.5.2.el9uek.x86_64", True),
        ("5.14.0-427.el9.x86_64", "6.1.90-1.el9.elrepo.x86_64", False),
        ("4.18.0-513.el8.x86_64", "4.18.0-553.rt7.342.el8_10.x86_64", False),
        ("4.18.0-513.5.1.rt7.307.el8_9.x86_64", "4.18.0-553.rt7.342.el8_10.x86_64", True),
        ("5.10.0-60.18.0.50.oe2203.x86_64", "5.10.0-136.12.0.86.oe2203sp1.x86_64", True),
        ("6.1.0-18-amd64", "6.12.32+bpo-amd64", True),
    ],
)
def test_newer_kernel(running: str, installed: str, newer: bool) -> None:
    assert boot.newer_kernels(running, [running, installed]) == ([installed] if newer else [])


async def test_a_reason_that_stays_hides_no_later_one(tmp_path: Path, binaries: Path) -> None:
    check, seen = boot.RebootCheck(tmp_path, "6.1.0-9-amd64"), set[str]()
    kernels = ("boot/vmlinuz-6.12.38+deb13-amd64", "boot/vmlinuz-6.1.0-18-amd64")
    for name in (*kernels, "run/reboot-required", "run/reboot-required.pkgs"):
        files.write(tmp_path / name, "libc6")
        await check.refresh()
        assert seen < (seen := {*(check.reasons() or ())})


async def test_the_answer_is_unknown_from_a_change_until_the_next_check(tmp_path: Path, binaries: Path) -> None:
    binary(binaries, "dnf", "echo Updating Subscription Management repositories.; exit 1")
    files.write(tmp_path / "var/lib/rpm/rpmdb.sqlite", "1")
    check = boot.RebootCheck(tmp_path, "6.1.0-9-amd64")
    assert (check.reasons(), await check.refresh(), await check.refresh(), check.reasons()) == (None, True, False, ())
    binary(binaries, "dnf", "echo '  * glibc'; exit 1")
    for name in ("var/lib/rpm/rpmdb.sqlite", "run/reboot-required", "boot/vmlinuz-6.1.0-18-amd64"):
        before = check.reasons()
        files.write(tmp_path / name, "22")
        assert (check.reasons(), await check.refresh()) == (None, True)
        assert check.reasons() not in (None, (), before)
    assert calls(binaries) == ["dnf needs-restarting -r"] * 4
