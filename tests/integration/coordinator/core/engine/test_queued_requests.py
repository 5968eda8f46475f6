"""`kfctl apply` and a multi-minor upgrade finish without kfctl. kfctl is a real process, and agents are fakes."""

import asyncio
import json
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import yaml
from kfctl.api import credentials
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    ConvertArguments,
    GateSettings,
    LabelArguments,
    LoadBalancerArguments,
    NodeChange,
    OperationState,
    Plan,
    UpgradeArguments,
)
from kubefort.model.settings.cluster import ComponentSettings, HostEntry
from kubefort.system.retry import within
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.engine import queue
from kubefort_coordinator.core.state.records.documents import Attempt
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.crash_injection import Killed
from tests.support.coordinator.running import Running, arguments, serving
from tests.support.coordinator.upgrade import pod
from tests.support.coordinator.world import LONG
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(600)

OLD, MIDDLE, NEW = "v1.34.1", "v1.35.6", "v1.36.2"
ENTRIES = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
COMPONENTS = {"etcd": {"runMode": "systemd"}, "kube-scheduler": {"runMode": "docker", "extraArgs": {"v": "4"}}}
"""Needs three operations: two conversions and a change of settings."""
UPGRADE = UpgradeArguments(NEW, gate=GateSettings(0.0))


def cluster_file(**settings: Any) -> bytes:
    return json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()


APPLY = ApplyArguments("cluster.yaml", cluster_file(components=COMPONENTS))


@dataclass
class Cluster:
    """A bootstrapped cluster at version OLD, with the bundle of NEW."""

    running: Running
    processes: list[asyncio.subprocess.Process] = field(default_factory=list)

    async def add_bundle(self, version: str, **options: Any) -> None:
        directory = bundle(self.running.world.directory / version, version, **options)
        async with self.running.world.control() as stub:
            await stub.AddBundle(control_pb2.AddBundleRequest(directory=str(directory)), timeout=LONG)

    async def start_plan(self, kind: str, request: document.Document, *, dry_run: bool = False) -> Plan:
        message = control_pb2.StartPlanRequest(kind=kind, arguments=document.encode(request), dry_run=dry_run)
        async with self.running.world.control() as stub:
            return document.decode((await stub.StartPlan(message, timeout=LONG)).plan, Plan, "plan")

    async def kfctl(self, *words: str) -> asyncio.subprocess.Process:
        world = self.running.world
        credentials.save(world.directory / "kfctl.json", credentials.admitted(world.fleet_address, world.operator))
        command = (str(Path(sys.executable).with_name("kfctl")), "--kfctl-config", "kfctl.json", *words)
        pipe, merged = asyncio.subprocess.PIPE, asyncio.subprocess.STDOUT
        self.processes.append(
            await asyncio.create_subprocess_exec(*command, cwd=world.directory, stdout=pipe, stderr=merged)
        )
        return self.processes[-1]

    def operations(self) -> list[OperationState]:
        states = self.running.world.server.runner.states()
        return sorted((each for each in states if each.kind != "bootstrap"), key=lambda each: each.id[-1])

    def statuses(self) -> list[str]:
        return [each.status for each in self.operations()]

    async def stopped(self) -> list[str]:
        """Wait until no operation is running, and return the statuses."""
        await self.running.world.until(lambda: "running" not in self.statuses())
        return self.statuses()

    async def set_reporting(self, *, reports: bool) -> None:
        """Stop or resume the status reports of cp-1. Without them, the first operation cannot finish."""
        host = self.running.world.host_named("cp-1")
        host.reports = reports
        if reports:
            await host.stop()
            host.start()

    def assert_applied(self) -> None:
        cluster = self.running.world.coordinator.records.require_cluster().cluster
        specs = [host.specs[-1].cluster for host in self.running.world.hosts if host.name == "cp-1"]
        for each in (cluster, *specs):
            etcd, scheduler = each.component("etcd"), each.component("kube-scheduler")
            assert (etcd.run_mode, scheduler.run_mode, scheduler.extra_args) == ("systemd", "docker", {"v": "4"})

    async def assert_upgraded(self) -> None:
        for host in self.running.world.hosts:
            versions = dict.fromkeys(spec.running.cluster.kubernetes_version for spec in host.specs)
            assert [*versions] == [OLD, MIDDLE, NEW]
        await self.running.world.delivered()
        for host in self.running.world.hosts:
            assert (host.specs[-1].cluster.kubernetes_version, host.specs[-1].upgrade) == (NEW, None)


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(host_health, "SETTLED_S", 0.0)
    monkeypatch.setattr("kubefort_coordinator.core.phases.drain.POLL_INTERVAL_S", 0.02)
    (tmp_path / "cluster.yaml").write_bytes(APPLY.content)
    async with serving(tmp_path) as running:
        result = Cluster(running)
        await result.add_bundle(OLD)
        state = await running.start("bootstrap", arguments(ENTRIES, kubernetes_version=OLD))
        for entry in ENTRIES:
            await running.join(entry.name, entry.role)
        assert (await running.end(state.id)).status == "succeeded"
        yield result
        for process in result.processes:
            if process.returncode is None:
                process.kill()
            await process.wait()


async def first_line(process: asyncio.subprocess.Process) -> str:
    assert process.stdout is not None
    return (await within(LONG, process.stdout.readline())).decode()


async def finish(process: asyncio.subprocess.Process) -> tuple[int | None, str]:
    output, _ = await within(LONG, process.communicate())
    return process.returncode, output.decode()


async def kill_during_first_operation(cluster: Cluster, *words: str) -> list[str]:
    """Run kfctl, kill it while the first operation waits for cp-1, and return the statuses at that time."""
    await cluster.set_reporting(reports=False)
    process = await cluster.kfctl(*words)
    line = await first_line(process)
    assert cluster.operations(), line
    await cluster.running.world.until(lambda: any(phase.waiting_for for phase in cluster.operations()[0].phases))
    process.kill()
    assert await process.wait() == -signal.SIGKILL
    statuses = cluster.statuses()
    await cluster.set_reporting(reports=True)
    return statuses


async def test_apply_finishes_after_kfctl_is_killed(cluster: Cluster) -> None:
    assert await kill_during_first_operation(cluster, "apply", "-f", "cluster.yaml") == ["running", "queued", "queued"]
    assert await cluster.stopped() == ["succeeded"] * 3
    cluster.assert_applied()
    assert {each.requested_by for each in cluster.operations()} == {"operator/admin"}
    assert await cluster.start_plan("apply", APPLY) == Plan()


async def test_a_multi_minor_upgrade_finishes_after_kfctl_is_killed(cluster: Cluster) -> None:
    await cluster.add_bundle(MIDDLE)
    command = ("upgrade", "apply", NEW, "--multi-minor")
    assert await kill_during_first_operation(cluster, *command) == ["running", "queued"]
    assert await cluster.stopped() == ["succeeded"] * 2
    await cluster.assert_upgraded()


async def test_a_second_kfctl_attaches_to_the_queue_and_follows_it_to_the_end(cluster: Cluster) -> None:
    planned = await cluster.start_plan("apply", APPLY, dry_run=True)
    assert (cluster.operations(), [bool(each.phases) for each in planned.operations]) == ([], [True] * 3)
    await cluster.set_reporting(reports=False)
    ids = [each.id for each in (await cluster.start_plan("apply", APPLY)).operations]
    process = await cluster.kfctl("apply", "-f", "./cluster.yaml", "-o", "json")
    assert json.loads(await first_line(process))["operation"]["id"] == ids[0]
    await cluster.set_reporting(reports=True)
    code, output = await finish(process)
    results = [each for each in map(json.loads, output.splitlines()) if each["type"] == "result"]
    assert (code, [each.get("id", each["status"]) for each in results]) == (0, [*ids, "applied"])
    assert [each.title for each in cluster.operations()] == [each.title for each in planned.operations]
    cluster.assert_applied()


@pytest.mark.parametrize("point", ["advance", "wait_for_agents"], ids=["before-commit", "after-commit"])
async def test_the_queue_survives_a_coordinator_crash_between_two_operations(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    def crash(*_: object) -> None:
        raise Killed

    world = cluster.running.world
    await cluster.add_bundle(MIDDLE)
    with monkeypatch.context() as patch:
        patch.setattr(queue, point, crash)
        await cluster.start_plan("multi-minor-upgrade", UpgradeArguments(NEW, gate=UPGRADE.gate, skip_unreachable=True))
        await asyncio.wait({world.server._loops[0]}, timeout=LONG)
        assert cluster.statuses() == (["running", "queued"] if point == "advance" else ["succeeded", "running"])
        await world.stop()
    await world.start()
    assert await cluster.stopped() == ["succeeded"] * 2
    await cluster.assert_upgraded()  # w-1 was not skipped, although it was disconnected when the coordinator started


async def test_a_failed_operation_visibly_holds_the_rest_until_it_is_resumed(cluster: Cluster) -> None:
    await cluster.add_bundle(MIDDLE)
    pods = cluster.running.fakes.kubernetes.pods
    metadata = {"name": "unmanaged", "namespace": "default"}
    pods.append({"metadata": metadata, "spec": {"nodeName": "w-1"}, "status": {"phase": "Running"}})
    failed, queued = (await cluster.start_plan("multi-minor-upgrade", UPGRADE)).operations
    assert await cluster.stopped() == ["failed", "queued"]
    listed, doctor = await cluster.kfctl("operation", "list"), await cluster.kfctl("doctor", "-o", "json")
    row = (await finish(listed))[1].splitlines()[-1].split()
    assert (row[0], "queued" in row, failed.id in row) == (queued.id, True, True)
    (blocked,) = [each for each in json.loads((await finish(doctor))[1]) if each["reason"] == "OperationBlocked"]
    assert f"kfctl operation resume {failed.id}" in commands(blocked, "run")
    pods.clear()
    code, output = await finish(await cluster.kfctl("operation", "resume", failed.id))
    assert (code, cluster.statuses()) == (0, ["succeeded"] * 2), output
    await cluster.assert_upgraded()


async def test_a_later_operation_that_cannot_run_is_refused_before_anything_changes(cluster: Cluster) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=r"v1\.35"):
        await cluster.start_plan("multi-minor-upgrade", UPGRADE)
    await cluster.add_bundle(MIDDLE)
    await cluster.add_bundle("v1.37.0", etcd="3.8.0")
    with pytest.raises(grpc.aio.AioRpcError, match=r"v1\.37\.0.*3\.8"):
        await cluster.start_plan("multi-minor-upgrade", UpgradeArguments("v1.37.0"))
    with pytest.raises(grpc.aio.AioRpcError, match="at least 3 control-plane hosts"):
        await cluster.start_plan("apply", ApplyArguments("f", cluster_file(components=COMPONENTS, store="etcd")))
    with pytest.raises(grpc.aio.AioRpcError, match=r"bad\.yaml:1:\d+: "):
        await cluster.start_plan("apply", ApplyArguments("bad.yaml", cluster_file(unknown=1)))
    assert cluster.operations() == []
    assert cluster.running.world.coordinator.records.require_cluster().upgrade is None


async def view(cluster: Cluster, *flags: str) -> str:
    code, text = await finish(await cluster.kfctl("config", "view", *flags))
    assert code == 0, text
    return text


async def test_the_view_follows_other_commands_and_applying_it_changes_nothing(cluster: Cluster) -> None:
    running, gate = cluster.running, UPGRADE.gate
    await cluster.add_bundle("v1.34.2")
    for kind, request in (
        ("convert", ConvertArguments(("etcd",), "systemd", gate=gate)),
        ("convert", ConvertArguments(("kube-proxy",), "docker", hosts=("w-1",), gate=gate)),
        ("load-balancer", LoadBalancerArguments("haproxy", "none", run_mode="systemd", gate=gate)),
        ("label", LabelArguments("w-1", NodeChange({"disk": "ssd"}))),
        ("upgrade-component", ComponentUpgradeArguments("v1.34.2", gate=gate, component="kubelet")),
    ):
        assert (await running.end((await running.start(kind, request)).id)).status == "succeeded"
    text, as_json = await view(cluster), await view(cluster, "-o", "json")
    data = json.loads(as_json)
    assert yaml.safe_load(text) == data
    assert (data["loadBalancer"], data["components"]["etcd"]) == ("haproxy", {"runMode": "systemd"})
    assert (data["hosts"][1]["runModes"], data["hosts"][1]["labels"]) == ({"kube-proxy": "docker"}, {"disk": "ssd"})
    for each in (text, as_json):
        assert await cluster.start_plan("apply", ApplyArguments("view", each.encode())) == Plan()


def upgrading(version: str, **settings: Any) -> ApplyArguments:
    return ApplyArguments("cluster.yaml", cluster_file(kubernetesVersion=version, **settings), gate=UPGRADE.gate)


def flags(component: str, **extra_args: str) -> dict[str, Any]:
    return {component: {"extraArgs": {name.replace("_", "-"): value for name, value in extra_args.items()}}}


async def test_a_new_version_in_the_view_shows_the_plan_and_upgrades_through_each_minor(cluster: Cluster) -> None:
    directory = cluster.running.world.directory
    (directory / "cluster.yaml").write_text((await view(cluster)).replace(OLD, "v1.36"))
    command = ("apply", "-f", "cluster.yaml", "--bundle", str(bundle(directory / MIDDLE, MIDDLE)), "-o", "json")
    code, output = await finish(await cluster.kfctl(*command, "--dry-run"))
    shown = json.loads(output[output.index("{") :])
    assert (code, shown) == (
        0,
        {"changed": True, "differences": [f"kubernetesVersion: {OLD} -> {NEW}"], "operations": []}
        | {"changes": [{"path": "kubernetesVersion", "old": OLD, "new": NEW}]}
        | {"removals": [], "kept": [], "unchecked": [], "unknown": []},
    )
    assert not cluster.running.world.coordinator.bundles.has(MIDDLE)

    code, output = await finish(await cluster.kfctl(*command))
    plan, *_, result = (each for each in map(json.loads, output.splitlines()) if each["type"] != "note")
    assert [(each["title"], bool(each["phases"])) for each in plan["operations"]] == [
        (f"Upgrade to {each}", True) for each in (MIDDLE, NEW)
    ]
    assert (code, plan["type"], result["changed"]) == (0, "plan", True)
    await cluster.assert_upgraded()

    await cluster.add_bundle("v1.36.3")
    code, output = await finish(await cluster.kfctl(*command))
    assert (code, json.loads(output)["changed"]) == (0, False)
    for version, hint in (
        (MIDDLE, "rollback`, then"),
        ("v1.35", "rollback`, then"),
        (OLD, f"kubernetesVersion: {NEW}"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=f"(?s)downgrades.*{hint}"):
            await cluster.start_plan("apply", upgrading(version))


async def test_the_same_file_resumes_a_failed_upgrade_and_then_changes_the_settings(cluster: Cluster) -> None:
    await cluster.add_bundle(MIDDLE)
    pods = cluster.running.fakes.kubernetes.pods
    pods.append(pod("unmanaged", "w-1", owner=""))
    request = upgrading(MIDDLE, components=flags("kube-scheduler", v="4"))
    first = await cluster.start_plan("apply", request)
    assert ([each.kind for each in first.operations], await cluster.stopped()) == (
        ["upgrade", "configure"],
        ["failed", "queued"],
    )
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl upgrade rollback"):
        await cluster.start_plan("apply", upgrading(OLD))
    pods.clear()
    second = await cluster.start_plan("apply", request)
    assert (second.operations[0].id, await cluster.stopped()) == (first.operations[0].id, ["succeeded"] * 2)
    assert await cluster.start_plan("apply", request) == Plan()


async def test_settings_are_checked_for_the_new_version_and_go_first_if_the_upgrade_needs_them(
    cluster: Cluster,
) -> None:
    async def kinds(version: str, components: dict[str, Any]) -> list[str]:
        plan = await cluster.start_plan("apply", upgrading(version, components=components), dry_run=True)
        return [each.kind for each in plan.operations]

    coordinator, new_only = cluster.running.world.coordinator, flags("kube-apiserver", emulated_version="1.31")
    await cluster.add_bundle("v1.30.1")
    await cluster.add_bundle("v1.31.1")
    await cluster.add_bundle("v1.30.2", etcd="3.7.0")
    old_only = ComponentSettings(extra_args={"experimental-watch-progress-notify-interval": "5s"})
    settings = replace(
        coordinator.records.require_cluster().cluster, kubernetes_version="v1.30.1", components={"etcd": old_only}
    )
    coordinator.publisher.update_cluster(cluster=settings)

    assert await kinds("v1.31.1", new_only | {"etcd": {"runMode": "systemd"}}) == ["convert", "upgrade", "configure"]
    without_old_flag = {"etcd": {"extraArgs": dict.fromkeys(old_only.extra_args)}}
    assert await kinds("v1.30.2", without_old_flag) == ["configure", "upgrade"]
    for version, components, reason in (
        ("v1.30.1", new_only, "needs Kubernetes 1.31"),
        ("v1.31.1", flags("kube-apiserver", cloud_provider_gce_l7lb_src_cidrs="10.0.0.0/8"), "does not support"),
        ("v1.30.2", flags("kube-scheduler", v="4"), "etcd 3.7.0 does not start"),
        ("v1.31.2", {}, "no bundle"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=reason):
            await kinds(version, components)

    coordinator.publisher.update_host("cp-1", attempt=Attempt("upgrade", failure="kube-scheduler exited"))
    assert await kinds("v1.31.1", flags("kube-scheduler", v="4")) == ["configure", "upgrade"]
    assert await kinds("v1.31.1", new_only) == ["upgrade", "configure"]


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        ({"dns": "none"}, "service"),
        ({"kubeProxy": {"mode": "none"}}, "service"),
        ({"profile": "cis"}, "service"),
        ({"etcdSnapshots": {"retention": 1}}, "data"),
    ],
)
async def test_the_coordinator_starts_no_plan_until_its_losses_are_confirmed(
    cluster: Cluster, settings: dict[str, Any], kind: str
) -> None:
    request = ApplyArguments("f", cluster_file(**settings))
    (loss,) = (await cluster.start_plan("apply", request, dry_run=True)).operations[0].losses
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await cluster.start_plan("apply", request)
    assert (loss.kind, refused.value.code(), cluster.statuses()) == (kind, grpc.StatusCode.PERMISSION_DENIED, [])
    confirmed = ApplyArguments("f", request.content, confirmed=(loss.message,))
    assert (await cluster.start_plan("apply", confirmed)).operations
