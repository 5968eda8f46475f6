"""A disk that is late at boot is waited for, and is never taken for a first start. Run each class in order."""

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, late_disk, run_modes
from tests.support.cluster.operator import Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(1200)

ETCD = "/var/lib/etcd"
OTHERS = ("/var/lib/kubelet", "/var/lib/kubefort", "/etc/kubernetes", "/var/lib/containerd")
TIMEOUT_S = 240.0
NO_REBUILD_S = 45.0
"""Longer than the coordinator waits before it rebuilds a member."""


def boot_without(operator: Operator, hosts: list[Host], *directories: str) -> None:
    """Cut the power of the hosts, and start them without these disks."""
    for host in hosts:
        for directory in directories:
            late_disk.delay(host, directory, late_disk.NEVER)
    operator.lab.cut_power(*hosts)
    operator.lab.restore_power(*hosts)


def boot_with_new_disk(operator: Operator, host: Host) -> None:
    boot_without(operator, [host], ETCD)
    disk = late_disk.disk_of(ETCD)
    host.run("sh", "-ec", f"mv {disk} {disk}.old; mkdir -m 700 {disk} {disk}/lost+found")
    late_disk.arrive(host, ETCD)


def doctor(operator: Operator) -> list[dict[str, Any]]:
    return list(json.loads(operator.first.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true", timeout=120)))


def wait_for_finding(operator: Operator, reason: str, text: str = "") -> dict[str, Any]:
    found: list[dict[str, Any]] = []

    def reported() -> bool:
        same = (each for each in doctor(operator) if each["reason"] == reason)
        found.extend(each for each in same if any(text in line for line in (json.dumps(each), *commands(each))))
        return bool(found)

    operator.retry(f"doctor reports {reason} {text}", reported, TIMEOUT_S)
    return found[0]


def assert_status_names(operator: Operator, *mounts: str) -> None:
    code, output = operator.first.run_coded("kfctl", "status", check=False, timeout=120)
    print(output)
    assert code != 0
    assert [each for each in mounts if f"{each} is not mounted" not in " ".join(output.split())] == []


def assert_waits(operator: Operator, host: Host, service: str, *directories: str) -> None:
    log = ("journalctl", "--boot", f"--unit={service}")
    operator.retry(f"{service} on {host.name} waits", lambda: " waits: " in host.run(*log), TIMEOUT_S)
    assert host.run("find", *directories, "-mindepth", "1") == ""
    assert host.run_coded("pidof", "etcd", check=False)[0] == 1


def assert_data_is_back(operator: Operator) -> None:
    operator.retry("the objects are back", lambda: operator.kubectl("get", "configmap", "kept"), TIMEOUT_S)
    checks.etcd_healthy(operator, TIMEOUT_S)


def assert_healthy(operator: Operator) -> None:
    assert_data_is_back(operator)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), TIMEOUT_S)


def members(operator: Operator) -> dict[str, int]:
    listed = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
    return {member.get("name", ""): member["ID"] for member in listed}


@pytest.fixture(scope="class")
def empty_lab(lab: Lab) -> Lab:
    if lab.hosts:
        lab.remove(*lab.hosts)
    return lab


class TestOneHost:
    @pytest.fixture(scope="class")
    @classmethod
    def operator(cls, empty_lab: Lab) -> Operator:
        operator = Operator.with_hosts(empty_lab, "trixie", CURRENT, 1, 0, with_vip=False)
        operator.build()
        operator.kubectl("create", "configmap", "kept")
        operator.kfctl("etcd", "snapshot", "save", "good")
        return operator

    def test_etcd_waits_for_a_disk_that_the_agent_has_never_seen(self, operator: Operator) -> None:
        host = operator.first
        host.run("systemctl", "stop", "kubefort-agent")
        late_disk.move(host, ETCD)
        boot_without(operator, [host], ETCD)
        assert wait_for_finding(operator, "DataMissing")["subject"] == ETCD
        assert_status_names(operator, ETCD)
        assert_waits(operator, host, "kubelet", ETCD)
        assert host.run_coded("kfctl", "accept-data", host.name, "--yes", check=False)[0] != 0
        late_disk.arrive(host, ETCD)
        assert_healthy(operator)

    def test_every_service_waits_for_its_own_disk(self, operator: Operator) -> None:
        host = operator.first
        for directory in OTHERS:
            late_disk.move(host, directory)
        boot_without(operator, [host], *OTHERS)
        for service in ("kubelet", "containerd", "kubefort-agent", "kubefort-coordinator"):
            assert_waits(operator, host, service, *OTHERS)
        assert_status_names(operator, *OTHERS)
        assert host.run_coded(*operator.init_command(), check=False)[0] != 0
        restarted = ("systemctl", "show", "--property=NRestarts", "--value", "kubefort-agent")
        operator.retry("the agent's unit tries again", lambda: int(host.run(*restarted)), TIMEOUT_S)
        assert host.run("find", *OTHERS, "-mindepth", "1") == ""
        for directory in OTHERS:
            late_disk.arrive(host, directory)
        assert_healthy(operator)

    def test_accepted_disk_leads_to_a_restore_and_not_to_a_new_cluster(self, operator: Operator) -> None:
        host = operator.first
        boot_with_new_disk(operator, host)
        wait_for_finding(operator, "DataMissing", "does not have it")
        operator.kfctl("accept-data", host.name, "--yes")
        wait_for_finding(operator, "EtcdQuorumLost", "kfctl restore")
        assert not host.exists(f"{ETCD}/member/wal")
        operator.kfctl("restore", "--snapshot=good", "--yes")
        assert_healthy(operator)


class TestThreeFounders:
    """cp1 runs etcd as a static pod, cp2 as a unit and cp3 in Docker."""

    @pytest.fixture(scope="class")
    @classmethod
    def operator(cls, empty_lab: Lab) -> Iterator[Operator]:
        operator = Operator.with_hosts(empty_lab, "trixie", CURRENT, 3, 0)
        operator.settings["store"] = "sqlite"
        run_modes.one_in_each(operator)
        operator.build_from_file()
        operator.kubectl("create", "configmap", "kept")
        for host in operator.hosts:
            late_disk.move(host, ETCD)
        yield operator
        print(f"\n{operator.steps.table()}")

    def test_every_run_mode_waits_without_an_agent(self, operator: Operator) -> None:
        for host in operator.hosts:
            host.run("sh", "-ec", "systemctl disable kubefort-agent; sync")
        boot_without(operator, operator.hosts, ETCD)
        for host, service in zip(operator.hosts, ("kubelet", "etcd", "docker"), strict=True):
            assert_waits(operator, host, service, ETCD)
        for host in operator.hosts:
            late_disk.arrive(host, ETCD)
        checks.etcd_healthy(operator, TIMEOUT_S)
        for host in operator.hosts:
            host.run("sh", "-ec", "systemctl enable --now kubefort-agent; sync")
        assert_data_is_back(operator)

    def test_first_founder_is_not_rebuilt_while_its_disk_is_late(self, operator: Operator) -> None:
        host, before = operator.first, members(operator)
        boot_without(operator, [host], ETCD)
        assert wait_for_finding(operator, "DataMissing")["hosts"] == [host.name]
        time.sleep(NO_REBUILD_S)
        assert_status_names(operator, ETCD)
        assert_waits(operator, host, "kubelet", ETCD)
        assert host.run_coded("kfctl", "etcd", "rebuild", host.name, "--yes", check=False)[0] != 0
        late_disk.arrive(host, ETCD)
        assert_data_is_back(operator)
        assert members(operator) == before

    def test_member_is_rebuilt_after_its_new_disk_is_accepted(self, operator: Operator) -> None:
        host, before = operator.hosts[1], members(operator)
        checks.lead_etcd(operator, operator.first)  # only a leader remembers what a member has acknowledged
        boot_with_new_disk(operator, host)
        wait_for_finding(operator, "DataMissing", "does not have it")
        operator.kfctl("accept-data", host.name, "--yes")
        old = before[host.name]
        operator.retry("a new member", lambda: members(operator).get(host.name, old) != old, TIMEOUT_S)
        assert_healthy(operator)

    def test_reset_does_not_wait_for_a_disk(self, operator: Operator) -> None:
        host = operator.hosts[2]
        boot_without(operator, [host], ETCD)
        wait_for_finding(operator, "DataMissing")
        operator.kfctl("node", "remove", host.name, "--no-drain", "--yes")
        assert host.run("find", "/etc", "/var/lib", "/opt", "-name", "*kubefort-disk*") == ""
        assert host.exists(f"{late_disk.disk_of(ETCD)}/member/wal")
