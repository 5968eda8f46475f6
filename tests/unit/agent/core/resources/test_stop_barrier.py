"""When the agent stops a static pod, and when it keeps a kubeadm pod running."""

import asyncio
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons
from kubefort.system import files
from kubefort.system.paths import ETCD_DATA
from kubefort_agent.core.reconcile.converge import observe
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.resources import static_pod_control
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.stop_barrier import StopBarrier
from kubefort_agent.system import Host, processes

from tests.support.agent.processes import process

POD = StaticPod("etcd", b"command: [etcd, --a=1, --b=2]\n")
KUBEADM_MANIFEST = b"command: [etcd, --b=2, --a=1, --initial-cluster=x]\nstatus: {}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture
def stops(host: Host, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    found = []

    async def gone(name: str, *_: object) -> None:
        assert not host.path(POD.path).exists()
        found.append(name)

    monkeypatch.setattr(processes, "wait_until_gone", gone)
    return found


async def test_pod_is_stopped_for_a_new_manifest_but_not_for_drift(host: Host, stops: list[str]) -> None:
    await POD.apply(host)
    files.write(host.path(POD.path), "edited")
    await POD.apply(host)
    assert stops == []
    await replace(POD, manifest=b"new").apply(host)
    assert (stops, host.path(POD.path).read_bytes()) == (["etcd"], b"new")


async def test_kubeadm_manifest_is_kept_until_either_manifest_changes(host: Host, stops: list[str]) -> None:
    pod = replace(POD, adopts=True)
    files.write(host.path(pod.path), KUBEADM_MANIFEST)
    await pod.apply(host)
    assert await pod.diff(host), "without data, kubeadm's flags would found a new cluster"
    files.write(host.path("/var/lib/etcd/member/wal/0.wal"), b"")
    assert (await pod.diff(host), stops, host.path(pod.path).read_bytes()) == ((), [], KUBEADM_MANIFEST)
    assert await replace(pod, manifest=pod.manifest + b"kubefort.io/read-at-start: other\n").diff(host)
    files.write(host.path(pod.path), KUBEADM_MANIFEST + b"edited: 1\n")
    assert await pod.diff(host)


async def test_diff_of_kubeadm_manifest_shows_only_relevant_lines(host: Host) -> None:
    files.write(host.path(POD.path), KUBEADM_MANIFEST.replace(b"--a=1", b"--a=1, --c=3"))
    summary, line = (await observe(host, [replace(POD, adopts=True)], Ledger(host.root / "owned.json"))).pending
    assert (summary.resource, summary.reason) == (POD.key, reasons.POD_WILL_RESTART)
    assert (line.reason, line.message) == (reasons.OUT_OF_SYNC, f"{POD.path}: -- --c=3")
    files.write(host.path(POD.path), KUBEADM_MANIFEST)
    assert replace(POD, adopts=True).diff_reason(host) == reasons.OUT_OF_SYNC


async def test_barrier_stops_pods_only_when_value_changes(host: Host, stops: list[str]) -> None:
    await POD.apply(host)
    await StopBarrier("version", "old", (POD,)).apply(host)
    assert stops == []
    await (new := StopBarrier("version", "new", (POD,))).apply(host)
    assert (stops, await new.diff(host)) == (["etcd"], ())


async def test_barrier_converges_if_a_pod_does_not_stop(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stays(*_: object) -> None:
        raise KubefortError("etcd did not stop")

    monkeypatch.setattr(processes, "wait_until_gone", stays)
    for resource in (POD, StopBarrier("version", "new", (POD,)), StopBarrier("version", "old", (POD,))):
        await resource.apply(host)
        assert await resource.diff(host) == ()


@pytest.fixture
def done(host: Host, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return the restarted units and the killed processes, on a host whose kubelet stops no pod."""
    done: list[object] = []

    async def restart(unit: str) -> None:
        done.append(unit)

    def kill(pid: int, _: int) -> None:
        done.append(pid)
        shutil.rmtree(host.path(f"/proc/{pid}"))

    monkeypatch.setattr(static_pod_control, "STOP_TIMEOUT_S", 0.0)
    monkeypatch.setattr(host.systemd, "restart", restart)
    monkeypatch.setattr(os, "kill", kill)
    return done


def run_etcd(host: Host, pid: int, directory: object, cgroup: str = "kubepods/burstable") -> None:
    process(host.root, pid, "etcd", f"--data-dir={directory}")
    files.write(host.path(f"/proc/{pid}/cgroup"), f"0::/{cgroup}")
    host.path(f"/proc/{pid}/root").symlink_to(host.root)


async def test_pod_that_kubelet_missed_is_killed_after_kubelet_restart(host: Host, done: list[object]) -> None:
    run_etcd(host, 7, "ours")
    run_etcd(host, 8, "theirs")
    await static_pod_control.stop(host, "etcd", (), "--data-dir=ours")
    assert done == ["kubelet.service", 7]


async def test_pod_that_a_new_kubelet_is_creating_is_stopped_too(host: Host, done: list[object]) -> None:
    await POD.apply(host)
    process(host.root, 6, "kubelet", started=10)
    files.write(host.path("/proc/uptime"), "15.0 0.0")
    stopping = asyncio.create_task(static_pod_control.stop(host, "etcd", (), "--data-dir=ours"))
    await asyncio.sleep(3 * processes.POLL_INTERVAL_S)
    assert host.path(POD.path).exists()
    run_etcd(host, 7, "ours")
    await stopping
    assert (done, host.path(POD.path).exists()) == (["kubelet.service", 7], False)


async def test_pod_that_an_old_kubelet_does_not_run_is_not_waited_for(host: Host, done: list[object]) -> None:
    await POD.apply(host)
    process(host.root, 6, "kubelet", started=10)
    files.write(host.path("/proc/uptime"), "1000.0 0.0")
    await asyncio.wait_for(
        static_pod_control.stop(host, "etcd", (), "--data-dir=ours"), static_pod_control.FIRST_START_S / 2
    )
    assert (done, host.path(POD.path).exists()) == ([], False)


@pytest.mark.parametrize(
    "cgroup",
    [
        "kubepods.slice/kubepods-pod0f6c1b0e_7d52_4a3e_9b1c_52f0d7a1c3e4.slice/cri-containerd-ab.scope",
        "kubepods/burstable/pod0f6c1b0e-7d52-4a3e-9b1c-52f0d7a1c3e4/ab",
    ],
)
async def test_workload_with_the_same_command_is_left_alone(host: Host, done: list[object], cgroup: str) -> None:
    files.write(host.path(ETCD_DATA / "member/snap/db"), "old")
    run_etcd(host, 7, host.path(ETCD_DATA), "kubepods/burstable/pod0f6c1b0e7d524a3e9b1c52f0d7a1c3e4/cd")
    run_etcd(host, 8, host.path(ETCD_DATA), cgroup)
    await (origin := EtcdOrigin("abc", "cp1", "")).apply(host)
    assert (done, await origin.diff(host)) == (["kubelet.service", 7], ())


async def test_new_member_replaces_a_pod_that_started_after_it_was_stopped(host: Host, done: list[object]) -> None:
    origin = EtcdOrigin("abc", "cp1", "")
    files.write(host.path(ETCD_DATA / "member/snap/db"), "old")
    await POD.apply(host)
    await POD.stop(host)
    run_etcd(host, 7, host.path(ETCD_DATA))
    await origin.apply(host)
    assert (done, await origin.diff(host)) == (["kubelet.service", 7], ())
    assert host.path(origin.aside / "snap/db").read_text() == "old"


@pytest.mark.parametrize("started_by", ["a manifest", "a service", "a user"])
async def test_new_member_stops_no_etcd_that_is_meant_to_run(host: Host, done: list[object], started_by: str) -> None:
    files.write(db := host.path(ETCD_DATA / "member/snap/db"), "old")
    if started_by == "a manifest":
        await POD.apply(host)
    run_etcd(host, 7, host.path(ETCD_DATA), "system.slice/etcd.service" if started_by == "a service" else "kubepods")
    if started_by == "a user":
        host.path("/proc/7/root").unlink()
        host.path(f"/proc/7/root{ETCD_DATA}").mkdir(parents=True)
    with pytest.raises(KubefortError):
        await EtcdOrigin("abc", "cp1", "").apply(host)
    assert (done, db.read_text()) == ([], "old")


@pytest.mark.parametrize("then", ["the pod starts", "kubelet exits"])
async def test_kubelet_restart_waits_for_pods_to_start(host: Host, monkeypatch: pytest.MonkeyPatch, then: str) -> None:
    process(host.root, 7, "kubelet")
    await POD.apply(host)
    monkeypatch.setattr(static_pod_control, "START_TIMEOUT_S", 3600.0)
    a_minute_ago = time.time() - 60
    os.utime(host.path(POD.path), (a_minute_ago, a_minute_ago))
    files.write(host.path("/proc/uptime"), "1000.0 0.0")
    process(host.root, 8, "etcd", started=100)  # from the previous manifest, still terminating
    process(host.root, 9, "etcd", started=1000)  # kubelet has not seen it yet
    waiting = asyncio.create_task(static_pod_control.wait_until_started(host))
    await asyncio.sleep(3 * processes.POLL_INTERVAL_S)
    assert not waiting.done()
    if then == "the pod starts":
        files.write(host.path("/proc/uptime"), "1001.0 0.0")
    else:
        shutil.rmtree(host.path("/proc/7"))
    await waiting
