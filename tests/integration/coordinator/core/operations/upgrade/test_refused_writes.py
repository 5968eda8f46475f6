"""Operations try their writes first, and repairs continue without the refused ones. Admission is a real server's."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    DrainSettings,
    NodeArguments,
    OperationState,
    Plan,
    ResetArguments,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.v1 import control_pb2
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.phases import kube_proxy, writes
from kubefort_coordinator.features.reconfigure.convert import ConvertProxy

from tests.explore.bundles import bundle
from tests.lab.artifacts import CURRENT
from tests.support.coordinator.admission import AdmittingKubernetes, case, policy
from tests.support.coordinator.fakes import workload
from tests.support.coordinator.running import QUICK_GATE, Running
from tests.support.coordinator.upgrade import NEW, OLD, cluster, options, steps, upgrade
from tests.support.parity.api_server import api_server

ENTRIES = (
    HostEntry("cp-1", "control-plane"),
    HostEntry("w-1", "worker", labels={"a": "b"}),
    HostEntry("w-2", "worker"),
)
HOSTS = tuple(entry.name for entry in ENTRIES)
PATCH = "v1.35.7"
UPGRADE = options(HOSTS)
ROLLBACK = options(HOSTS, version=OLD, rollback=True)
PROXY = ("DaemonSet", "kube-proxy", "kube-system")
DNS = ("Deployment", "coredns", "kube-system")


@pytest.fixture
async def api(running: Running, tmp_path: Path) -> AsyncIterator[AdmittingKubernetes]:
    directory = tmp_path / "api"
    directory.mkdir()
    async with api_server(directory, CURRENT) as server:
        kubernetes = AdmittingKubernetes(server.client)
        running.fakes.kubernetes = kubernetes
        running.fakes.install(running.world.coordinator)
        for name in HOSTS:
            await server.client.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
        await cluster(running, ENTRIES)
        yield kubernetes


async def pod_spec(api: AdmittingKubernetes, target: tuple[str, str, str]) -> Any:
    live = await api.real.get(*target, "apps/v1")
    assert live is not None
    return live["spec"]["template"]["spec"]


async def image_versions(api: AdmittingKubernetes) -> set[str]:
    pods = [await pod_spec(api, PROXY), await pod_spec(api, DNS)]
    return {pod["containers"][0]["image"].rpartition(":")[2] for pod in pods}


async def stops(running: Running, kind: str, arguments: document.Document) -> list[str]:
    plan = await running.start(kind, arguments, dry_run=True)
    return [warning for warning in plan.warnings if "will stop" in warning]


async def run(running: Running, kind: str, arguments: document.Document) -> OperationState:
    return await running.end((await running.start(kind, arguments)).id)


def warnings_of(state: OperationState) -> str:
    return "\n".join(phase.warnings for phase in state.phases)


def stopped_at(state: OperationState) -> list[str]:
    return [phase.name for phase in state.phases if phase.status == "failed"]


def versions(running: Running) -> set[str]:
    return {running.world.coordinator.publisher.spec(name).running.cluster.kubernetes_version for name in HOSTS}


async def apply_unchanged_file(running: Running) -> list[OperationState]:
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}).encode()
    arguments = document.encode(ApplyArguments("current.yaml", content))
    async with running.world.control() as stub:
        answer = await stub.StartPlan(control_pb2.StartPlanRequest(kind="apply", arguments=arguments))
    plan = document.decode(answer.plan, Plan, "plan")
    return [await running.end(operation.id) for operation in plan.operations]


async def test_a_policy_stops_an_upgrade_at_the_start_until_the_owner_satisfies_it(
    running: Running, api: AdmittingKubernetes
) -> None:
    (parked,) = case("kube-proxy-parked.patch.yaml")
    await api.real.request(
        "PATCH",
        "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-proxy?fieldManager=kubectl-patch",
        parked,
        "application/strategic-merge-patch+json",
    )
    assert await stops(running, "upgrade", UPGRADE) == []
    assert await image_versions(api) == {OLD}
    assert api.log == []

    await api.enforce(case("workload-policy.yaml"), *PROXY)
    (warning,) = await stops(running, "upgrade", UPGRADE)
    assert all(name in warning for name in ("team-label", "kube-proxy", "coredns"))
    assert await stops(running, "reboot", RebootArguments(hosts=HOSTS)) == []
    refused = await upgrade(running, UPGRADE)
    assert stopped_at(refused) == [writes.TryWrites.name]
    assert "team-label" in refused.error
    assert [steps(running, name) for name in HOSTS] == [[OLD]] * len(HOSTS)
    record = running.world.coordinator.records.require_cluster().upgrade
    assert record is not None
    assert record.done

    for kind, name, namespace in (PROXY, DNS):
        await api.real.patch(kind, name, {"metadata": {"labels": {"team": "platform"}}}, namespace, "apps/v1")
    assert await stops(running, "upgrade", UPGRADE) == []
    assert (await upgrade(running, UPGRADE)).status == "succeeded"
    assert await image_versions(api) == {NEW}
    assert (await pod_spec(api, PROXY))["nodeSelector"]["example.org/legacy-proxy"] == "yes"


async def test_a_conversion_does_not_wait_for_the_pod_of_a_parked_daemon_set(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running, ENTRIES)
    (parked,) = case("kube-proxy-parked.patch.yaml")
    kubernetes = running.fakes.kubernetes
    kubernetes.addons["kube-proxy"] = parked
    monkeypatch.setattr(kubernetes, "list", mock.AsyncMock(return_value=[]))
    coordinator = running.world.coordinator
    phase = ConvertProxy(hosts=("w-1",), components=("kube-proxy",), to="static-pod")
    with pytest.raises(Refused):
        await phase.prepare(coordinator, coordinator.records.require_host("w-1"))


@pytest.mark.parametrize("refuser", ["team-label", "nodes.guard.example.org"])
async def test_a_rollback_puts_the_hosts_back_and_apply_finishes_it(
    running: Running, api: AdmittingKubernetes, refuser: str
) -> None:
    documents = case("workload-policy.yaml")
    if refuser != "team-label":
        documents = case("node-webhook-down.yaml")
        resources = ["daemonsets", "deployments", "configmaps"]
        documents[0]["webhooks"][0]["rules"][0] |= {"apiGroups": ["*"], "resources": resources}
    assert (await upgrade(running, UPGRADE)).status == "succeeded"
    await api.enforce(documents, *PROXY)

    plan = await running.start("upgrade", ROLLBACK, dry_run=True)
    assert ["will stop" in warning for warning in plan.warnings if refuser in warning] == [False]
    state = await upgrade(running, ROLLBACK)
    assert state.status == "succeeded", state.error
    assert versions(running) == {OLD}
    assert await image_versions(api) == {NEW}
    assert all(text in warnings_of(state) for text in (refuser, "kube-proxy", "coredns", writes.FINISH))

    await api.lift(documents, *PROXY)
    assert [state.status for state in await apply_unchanged_file(running)] == ["succeeded"]
    assert await image_versions(api) == {OLD}
    assert await apply_unchanged_file(running) == []


async def test_refused_labels_of_a_node_stop_an_upgrade_but_not_a_rollback(
    running: Running, api: AdmittingKubernetes
) -> None:
    assert (await upgrade(running, UPGRADE)).status == "succeeded"
    await api.real.patch_node("w-1", {"metadata": {"labels": {"a": None}}})
    del api.nodes["w-1"]["metadata"]["labels"]["a"]
    rule = "!('a' in object.metadata.?labels.orValue({})) && !('probe' in object.metadata.?annotations.orValue({}))"
    documents = policy("no-label", ["nodes"], rule)
    await api.enforce(documents, "Node", "w-1")

    state = await upgrade(running, ROLLBACK)
    assert state.status == "succeeded", state.error
    assert "no-label" in warnings_of(state)
    (warning,) = await stops(running, "upgrade", UPGRADE)
    assert "no-label" in warning

    await api.lift(documents, "Node", "w-1")
    await apply_unchanged_file(running)
    assert api.nodes["w-1"]["metadata"]["labels"]["a"] == "b"


async def test_a_dead_webhook_for_nodes_is_named_and_no_rollout_starts(
    running: Running, api: AdmittingKubernetes, tmp_path: Path
) -> None:
    await api.enforce(case("node-webhook-down.yaml"), "Node", "w-1")
    rollouts = {
        "upgrade": UPGRADE,
        "reboot": RebootArguments(hosts=HOSTS, gate=QUICK_GATE),
        "upgrade-component": ComponentUpgradeArguments(PATCH, hosts=HOSTS, gate=QUICK_GATE, component="kubelet"),
    }
    async with running.world.control() as stub:
        await stub.AddBundle(control_pb2.AddBundleRequest(directory=str(bundle(tmp_path / PATCH, PATCH))))
    others = {"drain": NodeArguments("w-1"), "reset": ResetArguments("w-1", drain=DrainSettings())}
    for kind, arguments in (rollouts | others).items():
        (warning,) = await stops(running, kind, arguments)
        assert "nodes.guard.example.org" in warning
    for kind, arguments in rollouts.items():
        state = await run(running, kind, arguments)
        assert stopped_at(state) == [writes.TryWrites.name]
        assert "--on-drain-timeout=ignore" in state.hint
    assert api.log == []

    ignoring = DrainSettings(on_timeout="ignore")
    assert await stops(running, "upgrade", options(HOSTS, drain=ignoring)) == []
    phase = writes.TryWrites(drained=lambda: HOSTS, settings=ignoring)
    assert await phase.run(running.world.coordinator) == DONE
    api.nodes["w-1"]["spec"]["unschedulable"] = True
    assert await stops(running, "drain", NodeArguments("w-1")) == []


async def test_other_changes_are_refused_before_a_host_changes(running: Running, api: AdmittingKubernetes) -> None:
    documents = policy("frozen", ["daemonsets", "nodes"], "false", ("UPDATE", "DELETE"))
    await api.enforce(documents, *PROXY)
    changes = {
        "configure": ConfigureArguments(fields={"kube_proxy": {"conntrack": {"maxPerCore": 0}}}, gate=QUICK_GATE),
        "convert": ConvertArguments(("kube-proxy",), "docker", gate=QUICK_GATE),
        "reset": ResetArguments("w-1"),
    }
    records = running.world.coordinator.records
    before = records.hosts()
    for kind, arguments in changes.items():
        (warning,) = await stops(running, kind, arguments)
        assert "frozen" in warning
        assert stopped_at(await run(running, kind, arguments)) == [writes.TryWrites.name]
    assert records.hosts() == before


@pytest.mark.parametrize("is_webhook", [False, True])
async def test_refusals_of_what_an_upgrade_need_not_write_stop_nothing(
    running: Running, api: AdmittingKubernetes, is_webhook: bool
) -> None:
    """The RBAC rules and the Service are up to date, and the connectivity check does without its pods."""
    resources = ["pods", "services", "serviceaccounts", "roles", "rolebindings", "clusterroles", "clusterrolebindings"]
    documents = policy("strict", resources, "false", ("CREATE", "UPDATE"))
    if is_webhook:
        rules = documents[0]["spec"]["matchConstraints"]["resourceRules"]
        documents = case("node-webhook-down.yaml")
        documents[0]["webhooks"][0]["rules"] = rules
    await api.enforce(documents, "Service", "kube-dns", "kube-system")
    assert await stops(running, "upgrade", UPGRADE) == []
    state = await upgrade(running, UPGRADE)
    assert state.status == "succeeded", state.error
    assert await image_versions(api) == {NEW}


async def test_a_rollback_does_not_fail_for_pods_that_never_come(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running, ENTRIES)
    assert (await upgrade(running, UPGRADE)).status == "succeeded"
    monkeypatch.setattr(kube_proxy, "STALLED_S", 0.0)
    running.fakes.kubernetes.addons["coredns"] = workload(1)
    state = await upgrade(running, ROLLBACK)
    assert state.status == "succeeded", state.error
    assert state.phases[-1].warnings


@pytest.mark.parametrize("hangs", [False, True])
async def test_no_answer_is_unchecked_and_stops_nothing(
    running: Running, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    async def get(*arguments: object) -> None:
        if hangs:
            await asyncio.Event().wait()
        raise Unavailable("connection refused")

    await cluster(running, ENTRIES)
    monkeypatch.setattr(writes, "DRY_RUN_S", 0.1)
    monkeypatch.setattr(running.fakes.kubernetes, "get", get)
    hosts = tuple(f"w-{number}" for number in range(500))
    (warning,) = await writes.cordon_warnings(running.world.coordinator, hooks.PlannedDrain(hosts, DrainSettings()))
    assert "will stop" not in warning
    assert await writes.TryWrites(drained=lambda: hosts).run(running.world.coordinator) != DONE


async def test_a_plan_names_the_helm_release_of_coredns_and_its_advice_keeps_it(
    running: Running, api: AdmittingKubernetes
) -> None:
    async def about_helm() -> list[str]:
        plan = await running.start("upgrade", UPGRADE, dry_run=True)
        return [warning for warning in plan.warnings if "Helm" in warning]

    assert await about_helm() == []
    release = {"meta.helm.sh/release-name": "dns", "meta.helm.sh/release-namespace": "platform"}
    await api.real.patch("Deployment", "coredns", {"metadata": {"annotations": release}}, "kube-system", "apps/v1")
    (warning,) = await about_helm()
    assert "platform/dns" in warning
    assert "dns: none" in warning

    started = await running.start("configure", ConfigureArguments(fields={"dns": "none"}, gate=QUICK_GATE))
    assert (await running.end(started.id)).status == "succeeded"
    assert await api.real.get(*DNS, "apps/v1") is not None
    assert await about_helm() == []
