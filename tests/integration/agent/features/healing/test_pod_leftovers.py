"""Leaked pod addresses are released, with real network namespaces and the lock that host-local takes."""

import fcntl
import itertools
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing.pod_leftovers import LeftoverWatcher
from kubefort_agent.system import Host

SPEC = NodeSpec(1, Cluster("v1.34.3"), Node("w1", "192.0.2.1", "worker"), "node")
RUNNING, STOPPED, GONE = "a" * 64, "b" * 64, "c" * 64
LEASES, RESULTS = "/var/lib/cni/networks/pods", "/var/lib/cni/results"
Start = Callable[[str, dict[str, str]], None]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    async def containers() -> set[str]:
        return {RUNNING, STOPPED}

    host = Host(tmp_path)
    monkeypatch.setattr(host.containerd, "containers", containers)
    place(host, {"/etc/cni/net.d/10-a.conflist": '{"name":"pods"}', "/etc/cni/net.d/87-b.conflist": '{"name":"other"}'})
    place(host, {"/proc/net/if_inet6": "", f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{RUNNING}/pid": "1"})
    return host


@pytest.fixture
def start(host: Host) -> Iterator[Start]:
    """Return a function that runs a script in a new network namespace, and shows its process to the host."""
    processes: list[subprocess.Popen[bytes]] = []

    def run(script: str, environment: dict[str, str]) -> None:
        command = ["unshare", "--net", "sh", "-ec", f"{script}; echo; exec cat"]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **environment}
        processes.append(
            new := subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        )
        assert new.stdin
        assert new.stdout
        new.stdin.write(b"cat runs\n")
        new.stdin.flush()
        assert [new.stdout.readline() for _ in range(2)] == [b"\n", b"cat runs\n"]
        host.path(f"/proc/{new.pid}").symlink_to(f"/proc/{new.pid}")

    yield run
    for process in processes:
        process.communicate()


def place(host: Host, contents: dict[str, str]) -> None:
    for path, content in contents.items():
        files.write(host.path(path), content)


async def removed(host: Host, contents: dict[str, str]) -> set[str]:
    """Return which of the files are gone after two checks. None may be gone after the first."""
    place(host, contents)
    watch = LeftoverWatcher(Scope(host, StatusReporter("w1"), lambda: SPEC, clock=itertools.count(0, 15).__next__))
    await watch.check_and_report()
    assert all(host.path(path).exists() for path in contents)
    await watch.check_and_report()
    return {path for path in contents if not host.path(path).exists()}


async def test_only_what_no_sandbox_owns_is_released_with_one_event(host: Host) -> None:
    events: list[set[str]] = []
    host.event = lambda _, __, paths: events.append({*paths})
    leaked = {
        f"{LEASES}/10.0.0.2": "",
        f"{LEASES}/10.0.0.3": "\0" * 70,
        f"{LEASES}/10.0.0.4": STOPPED[:35],
        f"{LEASES}/fd00::5": f"{GONE}\r\neth0",
        f"{RESULTS}/pods-{GONE}-eth0": "{}",
        f"{RESULTS}/cni-loopback-{GONE}-lo": "",
        f"{RESULTS}/pods-{STOPPED}-eth0": '{"kind',
        f"/var/lib/cni/flannel/{STOPPED}": "",
    }
    kept = {
        f"{LEASES}/10.0.0.6": f"{RUNNING}\r\neth0",
        f"{LEASES}/10.0.0.7": f"{STOPPED}\r\neth0",
        f"{LEASES}/last_reserved_ip.0": "",
        f"{RESULTS}/pods-{RUNNING}-eth0": "",
        f"{RESULTS}/cni-loopback-{STOPPED}-lo": "{}",
        "/var/lib/cni/networks/other/10.88.0.2": "",
        f"{RESULTS}/other-{GONE}-eth0": "",
    }
    assert await removed(host, leaked | kept) == {*leaked}
    assert events == [{*leaked}]


async def test_damaged_lease_of_an_address_in_use_stays(host: Host, start: Start) -> None:
    start("ip link set lo up; ip address add 10.0.0.2/32 dev lo; ip address add fd00::2/64 dev lo", {})
    place(host, {f"{RESULTS}/pods-{RUNNING}-eth0": json.dumps({"result": {"ips": [{"address": "10.0.0.3/24"}]}})})
    leases = {f"{LEASES}/{address}": "" for address in ("10.0.0.2", "fd00::2", "10.0.0.3", "10.0.0.4")}
    assert await removed(host, leases) == {f"{LEASES}/10.0.0.4"}


async def test_nothing_is_released_while_a_plugin_adds_a_sandbox(host: Host, start: Start) -> None:
    start("true", {"CNI_COMMAND": "ADD"})
    assert not await removed(host, {f"{LEASES}/10.0.0.2": f"{GONE}\r\neth0"})


async def test_pod_cannot_pose_as_a_plugin(host: Host) -> None:
    cgroup = "0::/kubepods/pod12345678-1234-1234-1234-123456789012/a\n"
    place(host, {"/proc/7/environ": "CNI_COMMAND=ADD\0", "/proc/7/cgroup": cgroup})
    assert await removed(host, {f"{LEASES}/10.0.0.2": f"{GONE}\r\neth0"})


async def test_sandbox_that_is_between_two_plugins_keeps_its_cached_results(host: Host, start: Start) -> None:
    start("ip link set lo up; ip address add 10.0.0.2/32 dev lo", {})
    starting, leaked = "d" * 64, f"{RESULTS}/cni-loopback-{GONE}-lo"
    kept = {f"{LEASES}/10.0.0.2": f"{starting}\r\neth0", f"{RESULTS}/cni-loopback-{starting}-lo": "{}"}
    assert await removed(host, kept | {leaked: "{}"}) == {leaked}


async def test_nothing_is_released_while_host_local_holds_its_lock(host: Host) -> None:
    place(host, {f"{LEASES}/lock": ""})
    with host.path(f"{LEASES}/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert not await removed(host, {f"{LEASES}/10.0.0.2": ""})


async def test_lease_that_is_taken_during_the_check_stays(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def containers() -> set[str]:
        place(host, {f"{LEASES}/10.0.0.2": f"{'d' * 64}\r\neth0"})
        return set()

    monkeypatch.setattr(host.containerd, "containers", containers)
    assert not await removed(host, {f"{LEASES}/10.0.0.2": ""})


async def test_nothing_is_released_while_containerd_is_down(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def containers() -> set[str]:
        raise Unavailable("containerd does not respond")

    monkeypatch.setattr(host.containerd, "containers", containers)
    with pytest.raises(Unavailable):
        await removed(host, {f"{LEASES}/10.0.0.2": ""})
    assert host.path(f"{LEASES}/10.0.0.2").exists()


async def test_torn_record_of_a_csi_volume_is_moved_unless_the_volume_is_mounted(host: Host) -> None:
    volumes = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi"
    place(host, {"/proc/self/mounts": f"/dev/sdb {volumes}/mounted/mount ext4 rw 0 0\n"})
    contents = {"torn": "", "mounted": "", "intact": "{}", "intact/mount": ""}
    records = {f"{volumes}/{name}/vol_data.json": content for name, content in contents.items()}
    assert await removed(host, records) == {f"{volumes}/torn/vol_data.json"}
