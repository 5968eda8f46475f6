"""The enforcer of network policies through a real coordinator: its installation, its removal, and what is reported."""

import itertools
from typing import Any

import grpc
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.hosts.status import Check
from kubefort.model.network.policies import IMAGE_NAME, WORKLOAD
from kubefort.model.operations.operation import ConfigureArguments, Loss, OperationState
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.settings.cluster import HostEntry
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.features.addons import own_objects
from kubefort_coordinator.features.health import cluster, phases
from kubefort_coordinator.features.reconfigure import network_policies, settings

from tests.support.coordinator.fakes import workload
from tests.support.coordinator.running import QUICK_GATE, Running, arguments
from tests.support.kfctl.fixes import findings

HOSTS = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
POLICY = {"kind": "NetworkPolicy", "metadata": {"namespace": "shop", "name": "deny-all"}}
DOES_NOTHING = HostHealth(checks=(Check("NetworkPolicyEnforcerDown", "warning", "no process reads the queue"),))
KINDS = ["ServiceAccount", "ClusterRole", "ClusterRoleBinding", "DaemonSet"]


async def bootstrap(running: Running, **values: Any) -> OperationState:
    state = await running.start("bootstrap", arguments(HOSTS, **values))
    for entry in HOSTS:
        await running.join(entry.name, entry.role)
    return await running.end(state.id)


def request(mode: str) -> ConfigureArguments:
    return ConfigureArguments(fields={"network_policies": mode}, gate=QUICK_GATE)


async def change(running: Running, mode: str) -> OperationState:
    return await running.end((await running.start("configure", request(mode))).id)


async def reported(running: Running) -> list[Finding]:
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        return list(findings(await client.checked_overview()))


async def reasons(running: Running) -> list[tuple[str, str]]:
    return [(finding.reason, finding.severity) for finding in await reported(running)]


def installed_kinds(running: Running) -> list[str]:
    return [item["kind"] for item in running.fakes.kubernetes.objects if item["metadata"]["name"] == WORKLOAD]


def daemon_set(namespace: str, container: str) -> Object:
    pod = {"hostNetwork": True, "serviceAccountName": "agent", "containers": [{"name": container, "image": "a:1"}]}
    metadata = {"namespace": namespace, "name": "agent"}
    return {
        "kind": "DaemonSet",
        "metadata": metadata,
        "spec": {"template": {"spec": pod}},
        "status": {"numberReady": 1},
    }


def without_the_image(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    bundles = running.world.coordinator.bundles
    others = tuple(artifact for artifact in bundles.artifacts("v1.36.2") if artifact.name != IMAGE_NAME)
    monkeypatch.setattr(bundles, "artifacts", lambda _: others)


async def test_a_ready_pod_that_enforces_nothing_is_an_error_once_a_policy_exists(running: Running) -> None:
    state = await bootstrap(running, network_policies="enforced")
    assert (state.status, installed_kinds(running)) == ("succeeded", KINDS)
    assert [ref.kind for ref in own_objects.wanted(running.world.coordinator) if ref.name == WORKLOAD] == KINDS

    running.world.host_named("w-1").health = DOES_NOTHING
    assert await reasons(running) == [("NetworkPolicyEnforcerDown", "warning")]
    running.fakes.kubernetes.listed.append(POLICY)
    (finding,) = await reported(running)
    assert (finding.reason, finding.severity, finding.hosts) == ("NetworkPolicyNotEnforced", "error", ("w-1",))
    assert len(finding.fixes) == 1
    running.world.host_named("w-1").health = HostHealth()
    assert await reasons(running) == []


async def test_an_edit_that_leaves_out_hosts_is_named_and_decides_the_fix(running: Running) -> None:
    await bootstrap(running, network_policies="enforced")
    api = running.fakes.kubernetes
    installed = [item for item in api.objects if item["metadata"]["name"] == WORKLOAD][-1]
    api.addons[WORKLOAD] = workload(2) | {"spec": installed["spec"]}
    api.listed.append(POLICY)
    assert await reasons(running) == []
    installed["spec"]["template"]["spec"]["nodeSelector"]["zone"] = "none"
    running.world.host_named("w-1").health = DOES_NOTHING
    by_reason = {finding.reason: finding for finding in await reported(running)}
    assert by_reason.keys() == {"AddonModified", "NetworkPolicyNotEnforced"}
    (fix,) = by_reason["NetworkPolicyNotEnforced"].fixes
    assert "delete" in fix.arguments


async def test_a_bootstrap_fails_if_a_host_never_enforces(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await bootstrap(running, network_policies="enforced")
    coordinator = running.world.coordinator
    running.world.host_named("w-1").health = DOES_NOTHING
    monkeypatch.setattr(coordinator, "monotonic", itertools.count(0.0).__next__)
    phase = phases.WaitForAddons(hosts=("w-1",))

    async def poll() -> None:
        for _ in range(200):
            await phase.run(coordinator)

    with pytest.raises(KubefortError, match="NetworkPolicyEnforcerDown"):
        await poll()


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, [("NetworkPolicyNotEnforced", "error")]),
        ({"network_policies": "ignored"}, []),
        ({"pod_network": "external"}, [("NetworkPolicyNotEnforced", "warning")]),
    ],
)
async def test_policies_without_an_enforcer(
    running: Running, values: dict[str, str], expected: list[tuple[str, str]]
) -> None:
    await bootstrap(running, **values)
    running.fakes.kubernetes.listed.append(POLICY)
    assert (await reasons(running), installed_kinds(running)) == (expected, [])


async def test_a_tenants_policy_holds_no_rollout_and_no_background_check(running: Running) -> None:
    await bootstrap(running)
    running.fakes.kubernetes.listed.append(POLICY)
    assert list((await cluster.check_api(running.world.coordinator, "background")).problems) == []
    rollout = ConfigureArguments(fields={"kubelet": {"maxPods": 50}}, gate=QUICK_GATE)
    assert (await running.end((await running.start("configure", rollout)).id)).status == "succeeded"


async def test_only_an_admins_daemon_set_counts_as_an_enforcer(running: Running) -> None:
    await bootstrap(running)
    api = running.fakes.kubernetes
    api.listed += [POLICY, daemon_set("kube-system", "calico-node-exporter")]
    api.listed += [daemon_set("shop", "calico-node-exporter"), daemon_set("shop", "calico-node")]
    api.listed.append(daemon_set("calico-system", "calico-node"))
    assert await reasons(running) == [("NetworkPolicyNotEnforced", "error")]
    api.cluster_readers.add("system:serviceaccount:calico-system:agent")
    assert await reasons(running) == []


async def test_it_is_turned_on_only_if_every_kernel_can_run_it_and_removed_when_turned_off(running: Running) -> None:
    await bootstrap(running)
    worker = running.world.host_named("w-1")
    publisher = running.world.coordinator.publisher
    worker.preflight = (Check("NetworkPolicies", "error", "no nft_queue"),)
    assert (await change(running, "enforced")).status == "failed"
    assert (publisher.spec("cp-1").cluster.network_policies, installed_kinds(running)) == ("unmanaged", [])

    worker.preflight = ()
    assert (await change(running, "enforced")).status == "succeeded"
    assert (publisher.spec("w-1").cluster.network_policies, installed_kinds(running)) == ("enforced", KINDS)

    assert (await change(running, "ignored")).status == "succeeded"
    assert running.fakes.kubernetes.log.count(f"delete {WORKLOAD}") == len(KINDS)
    assert not [ref for ref in own_objects.wanted(running.world.coordinator) if ref.name == WORKLOAD]


async def test_turning_it_on_ends_only_when_every_host_enforces(running: Running) -> None:
    await bootstrap(running)
    worker = running.world.host_named("w-1")
    worker.health = DOES_NOTHING
    state = await running.start("configure", request("enforced"))
    await running.world.until(lambda: installed_kinds(running) == KINDS)
    assert await network_policies.WaitForEnforcement().run(running.world.coordinator) != DONE
    worker.health = HostHealth()
    state = await running.end(state.id)
    assert (state.status, state.phases[-1].name) == ("succeeded", "wait-for-enforcement")


async def test_it_is_not_turned_on_next_to_another_enforcer(running: Running) -> None:
    await bootstrap(running)
    running.fakes.kubernetes.listed.append(daemon_set("kube-system", "kube-router"))
    state = await change(running, "enforced")
    assert (state.status, "kube-system/agent" in state.error, installed_kinds(running)) == ("failed", True, [])


async def test_the_plan_names_the_policies_that_take_effect(running: Running) -> None:
    await bootstrap(running)
    coordinator = running.world.coordinator
    assert not await settings.consequences(request("enforced"), coordinator)
    running.fakes.kubernetes.listed.append(POLICY)
    (loss,) = await settings.consequences(request("enforced"), coordinator)
    assert isinstance(loss, Loss)
    assert "shop/deny-all" in loss.message


async def test_a_bundle_without_the_image_names_the_setting(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    without_the_image(running, monkeypatch)
    with pytest.raises(grpc.RpcError, match="networkPolicies"):
        await running.start("bootstrap", arguments(HOSTS, network_policies="enforced"))
    await bootstrap(running)
    with pytest.raises(grpc.RpcError, match="networkPolicies"):
        await running.start("configure", request("enforced"))
