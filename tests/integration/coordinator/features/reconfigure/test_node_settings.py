"""Change and adopt kubelet and add-on settings, with real streams and fake etcd and API servers."""

import json
from typing import Any

import grpc.aio
import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.status import Check, KubeletFiles
from kubefort.model.operations.operation import ApplyArguments, ConfigureArguments
from kubefort.model.settings.cluster import HostKubelet
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.features.adopt.operation import CheckForLosses, KeepKubeletSettings
from kubefort_coordinator.features.apply import planner, view

from tests.support.coordinator.running import QUICK_GATE, Running


async def apply(running: Running, **settings: Any) -> list[str]:
    """Apply a cluster.yaml, and return the hosts that were reconfigured."""
    coordinator = running.world.coordinator
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    ((kind, arguments),) = planner.plan(ApplyArguments("file", content), coordinator).operations
    ended = await running.end((await running.start(kind, msgspec.structs.replace(arguments, gate=QUICK_GATE))).id)
    assert (ended.status, ended.error) == ("succeeded", "")
    return [phase.host for phase in ended.phases if phase.name == "reconfigure"]


async def test_host_settings_override_those_of_the_cluster(running: Running) -> None:
    await running.bootstrap()
    spec = running.world.coordinator.publisher.spec
    own = {"name": "w-1", "role": "worker", "kubelet": {"maxPods": 42}, "kubeletExtraArgs": {"v": "2"}}
    assert await apply(running, hosts=[own]) == ["w-1"]
    assert len(await apply(running, kubelet={"maxPods": 50, "failSwapOn": False})) == 4
    assert spec("cp-1").cluster.kubelet == {"maxPods": 50, "failSwapOn": False}
    assert spec("w-1").cluster.kubelet == {"maxPods": 42, "failSwapOn": False}
    exported = view.of_cluster(running.world.coordinator)
    await apply(running, **exported | {"kubelet": {}, "hosts": [own | {"kubelet": {}}]})
    assert (spec("w-1").cluster.kubelet, spec("w-1").cluster.component("kubelet").flag("v")) == ({}, "2")


async def test_a_profile_is_rolled_out_host_by_host_and_encryption_is_refused(running: Running) -> None:
    await running.bootstrap()
    spec = running.world.coordinator.publisher.spec
    assert sorted(await apply(running, profile="cis")) == ["cp-1", "cp-2", "cp-3", "w-1"]
    assert (spec("w-1").cluster.profile, {*spec("w-1").restarts}) == ("cis", {"kubelet"})
    assert {*spec("cp-2").restarts} == {"kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler"}
    assert (spec("cp-2").cluster.encryption_at_rest, spec("cp-2").cluster.profiling) == (False, True)
    with pytest.raises(InvalidInput):
        await apply(running, encryptionAtRest=True)


async def test_change_is_checked_against_the_settings_of_each_host(running: Running) -> None:
    await running.bootstrap()
    running.world.coordinator.publisher.update_host("w-1", kubelet=HostKubelet({"imageGCLowThresholdPercent": 84}))
    fields: dict[str, object] = {"kubelet": {"imageGCHighThresholdPercent": 82}}
    with pytest.raises(grpc.aio.AioRpcError, match="w-1"):
        await running.start("configure", ConfigureArguments(fields=fields))


async def test_addons_are_deleted_only_when_they_are_turned_off(running: Running) -> None:
    await running.bootstrap()
    kubernetes = running.fakes.kubernetes
    kubernetes.objects.clear()
    await apply(running, kubeProxy={"mode": "none"}, dns="none")
    assert {*kubernetes.log} >= {"delete kube-proxy", "delete coredns"}
    assert not [each for each in kubernetes.objects if each["kind"] in ("DaemonSet", "Deployment")]
    kubernetes.log.clear()
    await apply(running, kubeProxy={"mode": "none", "oomScoreAdj": 0})
    assert kubernetes.log == []


async def test_adoption_records_or_refuses_the_settings_of_a_host(running: Running) -> None:
    await running.bootstrap()
    coordinator, session = running.world.coordinator, running.world.coordinator.sessions.session("w-1")
    common = {"cgroupDriver": "systemd"}
    cluster = msgspec.structs.replace(coordinator.records.require_cluster().cluster, kubelet={**common})
    coordinator.publisher.update_cluster(cluster=cluster)
    coordinator.publisher.update_host("w-1", joined=False)

    async def read(config: str, uid: str = "a") -> object:
        assert session.status is not None
        generation, files = coordinator.publisher.spec("w-1").generation, KubeletFiles(config, pods={"etcd": ("a",)})
        session.status = msgspec.structs.replace(session.status, observed_generation=generation, kubelet=files)
        return await KeepKubeletSettings(hosts=("w-1",), common=common, mirrored={"w-1": {"etcd": uid}}).run(
            coordinator
        )

    with pytest.raises(Refused):
        await read("{cgroupDriver: systemd, port: 1}")
    with pytest.raises(Refused):
        await read("{cgroupDriver: systemd}", "of an older pod")
    assert isinstance(await read("{cgroupDriver: cgroupfs, resolvConf: /a}"), Done)
    assert coordinator.publisher.spec("w-1").cluster.kubelet == {"cgroupDriver": "cgroupfs", "resolvConf": "/a"}


async def test_adoption_checks_a_waiting_host_again(running: Running) -> None:
    await running.bootstrap()
    agent, operation = await running.join("w-9", "worker")
    await running.end(operation)
    coordinator, phase = running.world.coordinator, CheckForLosses(hosts=("w-1", "w-9"))
    coordinator.publisher.update_host("w-9", paused_until=coordinator.clock() + 3600)
    agent.preflight = (Check("DiskSpace", "error", "a"), Check("NotInForce", "warning", "b"))
    assert isinstance(await phase.run(coordinator), Done)
    agent.preflight = (Check("HostSetting-swap", "error", "c"),)
    with pytest.raises(Refused):
        await phase.run(coordinator)
