from collections.abc import Callable, Iterable
from pathlib import Path
from typing import cast

import msgspec
import pytest
from kubefort.findings import CATALOGUE
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check, NodeStatus
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort.v1.fleet_pb2 import RunChecks
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.preflight import answers, disks, machine, ports, registry
from kubefort_agent.features.preflight import binaries as binary_checks
from kubefort_agent.features.preflight.registry import preflight
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries
from tests.support.agent.processes import meminfo
from tests.support.agent.specs import MASTER, WORKER

Place = Callable[[str, str], Path]


def named(checks: Iterable[Check]) -> dict[str, Check]:
    return {check.name: check for check in checks}


@pytest.mark.parametrize(
    ("spec", "size", "severity"),
    [(MASTER, 1500, "error"), (MASTER, 1800, ""), (WORKER, 500, "warning"), (WORKER, 800, "")],
)
async def test_memory_minimum_depends_on_role(
    host: Host, place: Place, spec: NodeSpec, size: int, severity: str
) -> None:
    place("/proc/meminfo", meminfo(size * 10**6 // 1024))
    found = named(await machine.memory(host, spec))
    assert (found["Mem"].severity if found else "") == severity


@pytest.mark.parametrize("cpus", [1, 2])
async def test_control_plane_requires_two_cpus(host: Host, monkeypatch: pytest.MonkeyPatch, cpus: int) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(cpus)))
    assert bool(await machine.processors(host, MASTER)) == (cpus < 2)
    assert await machine.processors(host, WORKER) == []


async def test_the_modules_of_addons_are_checked(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("modprobe", lambda argv: Failure() if argv[-1] == "nft_queue" else "")
    wanted = ("nft_queue", "nfnetlink_queue")
    assert await machine.modules(host, WORKER) == []
    found = await machine.modules(host, msgspec.structs.replace(WORKER, modules=wanted))
    assert [(each.name, each.severity) for each in found] == [("Module-nft_queue", "error")]
    scope = Scope(host, cast(StatusReporter, None), lambda: WORKER)
    assert [*await answers._check(scope, preflight, RunChecks(modules=encode(wanted)))] == found


async def test_missing_cgroup_controllers_are_reported(host: Host, place: Place) -> None:
    place("/sys/fs/cgroup/cgroup.controllers", "cpuset cpu pids")
    (check,) = await machine.system(host, WORKER)
    assert "memory" in check.message


async def test_active_swap_is_a_warning(host: Host, place: Place) -> None:
    place("/proc/swaps", "Filename\n/dev/sda2 partition 1 0 -2\n")
    (check,) = await machine.swap_areas(host, WORKER)
    assert check.severity == "warning"


async def test_unsynchronized_clock_is_reported(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("timedatectl", "no")
    (check,) = await machine.time_sync(host, WORKER)
    assert check.name == "TimeSync"
    binaries.add("timedatectl", "yes")
    assert await machine.time_sync(host, WORKER) == []


async def test_ports_in_use_are_reported_with_their_process(host: Host, place: Place, binaries: FakeBinaries) -> None:
    row = "   0: 00000000:{:04X} 00000000:0000 {} 00000000:00000000 00:00000000 00000000 0 0 1\n"
    head = "  sl local_address rem_address st\n"
    place("/proc/net/tcp", head + row.format(6443, "0A") + row.format(2379, "01"))
    place("/proc/net/tcp6", head + row.replace("00000000:{", f"{'0' * 32}:{{", 1).format(10250, "0A"))
    binaries.add("ss", 'LISTEN 0 4096 *:6443 *:* users:(("haproxy",pid=7,fd=3))')
    found = named(await ports.free(host, MASTER))
    assert set(found) == {"Port-6443", "Port-10250"}
    assert "haproxy (process 7)" in found["Port-6443"].message
    assert set(named(await ports.free(host, WORKER))) == {"Port-10250"}


async def test_directories_of_another_cluster_are_reported(host: Host, place: Place) -> None:
    place("/var/lib/etcd/member/snap/db", "data")
    place("/etc/kubernetes/manifests/etcd.yaml", "kind: Pod")
    found = named(await disks.empty_directories(host, MASTER))
    assert set(found) == {"DirAvailable--var-lib-etcd", "DirAvailable--etc-kubernetes-manifests"}
    assert set(named(await disks.empty_directories(host, WORKER))) == {"DirAvailable--etc-kubernetes-manifests"}


async def test_status_can_be_encoded_with_non_utf8_file_name(host: Host, place: Place) -> None:
    place("/etc/kubernetes/manifests/caf\udce9.yaml", "")
    report = StatusReporter("n1", host.root)
    report.record_outcome(WORKER, Outcome(), tuple(await disks.empty_directories(host, WORKER)))
    status = decode(encode(report.status()), NodeStatus, "the status")
    assert status.preflight is not None
    assert "caf?.yaml" in status.preflight[0].message


async def test_node_of_another_cluster_is_an_error(host: Host, place: Place) -> None:
    assert await disks.no_membership(host, WORKER) == []
    place("/etc/kubernetes/kubelet.conf", "kind: Config")
    (check,) = await disks.no_membership(host, WORKER)
    assert (check.name, check.severity) == ("FileAvailable--etc-kubernetes-kubelet.conf", "error")


@pytest.mark.parametrize("is_ignored", [False, True])
async def test_a_node_gets_one_error_whose_reset_also_frees_its_ports(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch, *, is_ignored: bool
) -> None:
    async def listening(root: Path) -> set[int]:
        return {10250}

    monkeypatch.setattr(ports, "listening", listening)
    place("/etc/kubernetes/kubelet.conf", "kind: Config")
    place("/etc/kubernetes/manifests/etcd.yaml", "kind: Pod")
    spec = msgspec.structs.replace(WORKER, ignored_checks=(disks.MEMBERSHIP_CHECK,) if is_ignored else ())
    failed = await preflight(host, spec, only=("FileAvailable", "DirAvailable", "Port"))
    errors = [check.name for check in failed if check.severity == "error"]
    assert errors == (
        ["DirAvailable--etc-kubernetes-manifests", "Port-10250"] if is_ignored else [disks.MEMBERSHIP_CHECK]
    )


async def test_slow_etcd_disk_is_reported(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disks, "_fsync_latency", lambda directory: 0.042)
    (check,) = await disks.etcd_latency(host, MASTER)
    assert "42 ms" in check.message
    assert await disks.etcd_latency(host, WORKER) == []


async def test_low_disk_space_is_reported(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = type("Usage", (), {"free": 10 * 2**20})
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)
    found = await disks.disk_space(host, WORKER)
    assert [(check.severity, " 10 MiB free" in check.message) for check in found] == [
        ("error", True),
        ("warning", True),
    ]


async def test_missing_binaries_are_reported_with_their_package(
    host: Host, place: Place, binaries: FakeBinaries
) -> None:
    place("/etc/os-release", "ID=rocky\nID_LIKE='rhel centos fedora'\n")
    found = named(await binary_checks.existing(host, WORKER))
    assert found["FileExisting-ip"].severity == "error"
    assert found["FileExisting-ip"].hint == "dnf install iproute"
    assert "FileExisting-socat" not in found
    assert "FileExisting-systemctl" not in found


async def test_conntrack_is_required_only_by_old_versions(host: Host) -> None:
    old = msgspec.structs.replace(WORKER, cluster=Cluster("v1.29.4"))
    assert named(await binary_checks.existing(host, old))["FileExisting-conntrack"].severity == "error"
    assert "FileExisting-conntrack" not in named(await binary_checks.existing(host, WORKER))


async def test_ignored_errors_and_crashed_checks_are_warnings(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def bad(host: Host, spec: NodeSpec) -> list[Check]:
        return [Check("NumCPU", "error", "1"), Check("Mem", "error", "2")]

    async def broken(host: Host, spec: NodeSpec) -> list[Check]:
        raise OSError("no such thing")

    monkeypatch.setattr(registry, "checkers", lambda: {"NumCPU": bad, "Swap": broken})
    spec = msgspec.structs.replace(WORKER, ignored_checks=("numcpu",))
    found = await preflight(host, spec)
    assert [(check.name, check.severity) for check in found] == [
        ("Mem", "error"),
        ("NumCPU", "warning"),
        ("Swap", "warning"),
    ]


@pytest.mark.parametrize(("address", "pods"), [("192.0.2.1", "10.244.0.0/16"), ("2001:db8::1", "fd00:1::/56")])
async def test_all_checks_run_on_any_host_and_all_errors_have_a_hint_or_fixes(
    host: Host, place: Place, address: str, pods: str
) -> None:
    place("/proc/net/route", "Iface\n")
    place("/proc/net/if_inet6", "")
    cluster = Cluster("v1.36.2", pod_subnets=(pods,), vip=VirtualIP(f"{address}00"))
    found = await preflight(host, NodeSpec(1, cluster, Node("n1", address, "control-plane"), "enrolled"))
    assert any(check.name == "ContainerRuntime" for check in found)
    assert {check.name.partition("-")[0] for check in found} <= set(registry.checkers())
    assert all(bool(check.hint) != (check.name in CATALOGUE) for check in found if check.severity == "error")
    assert not [check for check in found if "cannot run this check" in check.message]


async def test_new_host_checks_are_skipped_on_cluster_member(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(name: str) -> registry.Checker:
        async def check(host: Host, spec: NodeSpec) -> list[Check]:
            return [Check(name, "error", "failed")]

        return check

    every = {name: failing(name) for name in registry.checkers()}
    monkeypatch.setattr(registry, "checkers", lambda: every)
    assert {*named(await preflight(host, MASTER))} == {*every}
    skipped = {*every} - {*named(await preflight(host, msgspec.structs.replace(MASTER, stage="node")))}
    assert skipped == {"DirAvailable", "FileAvailable", "Port", "SubnetOverlap", "VirtualIP"}


async def test_small_host_that_already_runs_is_adopted(host: Host, place: Place) -> None:
    place("/proc/meminfo", meminfo(1048576))
    specs = (msgspec.structs.replace(MASTER, adopted=each) for each in (False, True))
    assert [named(await preflight(host, spec, ("Mem",)))["Mem"].severity for spec in specs] == ["error", "warning"]


async def test_crashed_check_does_not_hide_other_results(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def odd(host: Host, spec: NodeSpec) -> list[Check]:
        raise ValueError("an odd file")

    async def sound(host: Host, spec: NodeSpec) -> list[Check]:
        return [Check("NumCPU", "error", "found 1 CPU")]

    monkeypatch.setattr(registry, "checkers", lambda: {"Mem": odd, "NumCPU": sound})
    found = await preflight(host, NodeSpec(1, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "enrolled"))
    assert [(check.name, check.severity) for check in found] == [("NumCPU", "error"), ("Mem", "warning")]
    assert found[1].message == "cannot run this check: an odd file"


@pytest.mark.parametrize(("version", "severities"), [("v1.34.3", []), ("v1.35.0", ["warning"])])
async def test_cgroup_v1_is_a_warning_once_kubernetes_has_deprecated_it(
    host: Host, place: Place, version: str, severities: list[str]
) -> None:
    spec = msgspec.structs.replace(WORKER, cluster=Cluster(version))
    place("/proc/cgroups", "#subsys_name enabled\n" + "".join(f"{name} 1\n" for name in machine.CONTROLLERS))
    assert [check.severity for check in await machine.system(host, spec)] == severities
    place("/sys/fs/cgroup/cgroup.controllers", " ".join(machine.CONTROLLERS))
    assert await machine.system(host, spec) == []
