"""No drain evicts a pod that cannot be recreated, no repair waits for that, and a plan lists all that will block."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import yaml
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import Unavailable
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    DrainSettings,
    Loss,
    NodeArguments,
    ResetArguments,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.clients.kubernetes import volumes
from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal
from kubefort_coordinator.core.clients.kubernetes.large import SAFE_TO_EVICT
from kubefort_coordinator.features.nodes import blockers
from msgspec.structs import replace

from tests.support.coordinator.running import QUICK_GATE, Running
from tests.support.coordinator.upgrade import ENTRIES, OLD, cluster, options, pod, upgrade, with_both_bundles
from tests.support.paths import REPOSITORY

HOSTS = ("cp-1", "w-1", "w-2")
DEAD = ApiRefusal(500, "InternalError", 'failed calling webhook "gone.example.org"', {})
AT_ONCE = DrainSettings(0.0)


@pytest.fixture
async def running(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    async with with_both_bundles(directory, monkeypatch) as served:
        await cluster(served, tuple(each for each in ENTRIES if each.name in HOSTS))
        served.fakes.kubernetes.refusals["default"] = DEAD
        yield served


def requests(drain: DrainSettings) -> dict[str, Any]:
    """Return a request of each kind that drains w-1."""
    return {
        "drain": NodeArguments("w-1", drain),
        "reset": ResetArguments("w-1", drain=drain),
        "reboot": RebootArguments(all=True, drain=drain, gate=QUICK_GATE),
        "upgrade": options(HOSTS, drain=drain),
        "upgrade-component": ComponentUpgradeArguments(
            "1.7.27-1", drain, component="containerd", hosts=HOSTS, gate=QUICK_GATE
        ),
    }


@pytest.mark.parametrize("kind", requests(AT_ONCE))
async def test_nothing_is_evicted_while_pods_cannot_be_created(running: Running, kind: str) -> None:
    api, request = running.fakes.kubernetes, requests(DrainSettings(0.0, "delete", True, True))[kind]
    if kind == "reboot":
        request = replace(request, all=False, hosts=("w-1",))
        host = running.world.host_named("w-1")
        host.fault = lambda spec, status: replace(status, boot_id="one", reboot_required=())
        running.world.coordinator.publisher.publish(force=["w-1"])
        session = running.world.coordinator.sessions.session("w-1")
        await running.world.until(lambda: session.status is not None and session.status.boot_id == "one")
    exempt = pod("dns", "w-1")
    exempt["metadata"]["namespace"] = "kube-system"
    api.pods += [exempt, pod("database", "w-1", "StatefulSet")]
    plan = await running.start(kind, request, dry_run=True)
    assert ["default/database" in each for each in plan.warnings if DEAD.message in each] == [True]
    state = await running.end((await running.start(kind, request)).id)
    status = "failed" if kind in ("drain", "reset") else "paused"
    assert (state.status, DEAD.message in state.error, len(api.pods)) == (status, True, 2)
    assert ("cordon w-1" in api.log) == (kind == "drain")


async def test_a_drain_waits_for_the_webhook_and_checks_again_between_evictions(running: Running) -> None:
    api, runner = running.fakes.kubernetes, running.world.server.runner
    api.pods += [pod("a", "w-1"), pod("b", "w-1")]
    api.budgets["b"] = "no"
    id = (await running.start("drain", NodeArguments("w-1"))).id

    def waits() -> bool:
        return DEAD.message in runner.state(id).phases[0].waiting_for

    def break_again() -> None:
        api.refusals["default"] = DEAD
        api.on_evict = lambda: None

    await running.world.until(waits)
    api.on_evict = break_again
    api.refusals.clear()
    await running.world.until(lambda: "evict a" in api.log and waits() and "default/a" not in str(runner.state(id)))
    api.budgets.clear()
    api.refusals.clear()
    assert ((await running.end(id)).status, api.pods) == ("succeeded", [])


async def test_only_maintenance_needs_the_pods_of_daemonsets(running: Running) -> None:
    running.fakes.kubernetes.pods.append(pod("proxy", "cp-1", "DaemonSet"))
    assert DEAD.message in (await upgrade(running, options(HOSTS, drain=AT_ONCE))).error
    assert await blockers.await_admission(running.world.coordinator, hooks.PlannedDrain(("cp-1",), AT_ONCE)) is None


@pytest.mark.parametrize("case", ["forced removal", "flag", "dead node", "rollback"])
async def test_a_repair_does_not_wait_for_the_webhook(running: Running, case: str) -> None:
    api = running.fakes.kubernetes
    if case == "rollback":
        assert (await upgrade(running, options(HOSTS))).status == "succeeded"
    api.pods.append(pod("database", "w-1"))
    api.not_ready = "gone" if case == "dead node" else ""
    kind, request = {
        "forced removal": ("reset", ResetArguments("w-1", True, DrainSettings())),
        "flag": ("drain", NodeArguments("w-1", DrainSettings(ignore_admission_errors=True))),
        "dead node": ("drain", NodeArguments("w-1")),
        "rollback": ("upgrade", options(HOSTS, version=OLD, rollback=True)),
    }[case]
    assert ((await running.end((await running.start(kind, request)).id)).status, api.pods) == ("succeeded", [])


@pytest.mark.parametrize("few", [20, 0])
async def test_a_plan_lists_the_blockers_of_all_hosts(
    running: Running, monkeypatch: pytest.MonkeyPatch, few: int
) -> None:
    monkeypatch.setattr(blockers, "FEW_HOSTS", few)
    api, scratch = running.fakes.kubernetes, [{"name": "a", "emptyDir": {}}]
    api.refusals.clear()
    api.pods += [pod("cache", "w-2", volumes=scratch), pod("bare", "w-1", "", volumes=scratch), pod("guarded", "w-2")]
    api.pods += [pod("fine", "w-1"), pod("agent", "w-1", "DaemonSet", volumes=scratch)]
    api.budgets["guarded"] = "no"

    async def listed(kind: str, settings: DrainSettings) -> list[str]:
        warnings = (await running.start(kind, requests(settings)[kind], dry_run=True)).warnings
        names = (each["metadata"]["name"] for each in api.pods)
        return [name for name in names for line in warnings if f"default/{name}" in line]

    for kind in ("reboot", "upgrade", "upgrade-component"):
        assert await listed(kind, DrainSettings()) == ["bare", "guarded"]
        assert await listed(kind, DrainSettings(delete_emptydir_data=True)) == ["bare", "guarded"]
    assert await listed("drain", DrainSettings()) == await listed("reset", DrainSettings()) == ["bare"]
    assert api.log == []


@pytest.mark.parametrize("kind", requests(AT_ONCE))
async def test_a_plan_lists_the_emptydir_data_that_a_confirmation_covers(running: Running, kind: str) -> None:
    api, scratch = running.fakes.kubernetes, [{"name": "a", "emptyDir": {}}]
    api.refusals.clear()
    api.pods += [pod(name, "w-1", volumes=scratch) for name in ("web-1", "web-2", "kept")]
    api.pods += [pod("fine", "w-1"), pod("agent", "w-1", "DaemonSet", volumes=scratch)]
    for each in api.pods[:2]:
        each["metadata"]["ownerReferences"][0]["name"] = "web"
    api.pods[2]["metadata"]["annotations"] = {SAFE_TO_EVICT: "false"}
    for settings in (DrainSettings(), DrainSettings(confirmed=True)):
        plan = await running.start(kind, requests(settings)[kind], dry_run=True)
        assert plan.losses == (Loss("emptydir", "pods default/web-1, default/web-2 of ReplicaSet web"),)
        assert ["default/kept" in each for each in plan.warnings if "default/" in each] == [True]
    plan = await running.start(kind, requests(DrainSettings(delete_emptydir_data=True))[kind], dry_run=True)
    assert (plan.losses, [each for each in plan.warnings if "default/" in each]) == ((), [])


async def test_pods_that_were_not_read_are_a_loss(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blockers, "FEW_HOSTS", 0)
    monkeypatch.setattr(blockers, "MAX_PODS", 0)
    plan = await running.start("drain", NodeArguments("w-1"), dry_run=True)
    assert [each.kind for each in plan.losses] == ["unchecked"]


@pytest.mark.parametrize("kind", ["drain", "reset"])
async def test_ignored_workloads_are_validated(running: Running, kind: str) -> None:
    request = requests(DrainSettings(ignored_workloads=("not/a/pattern",)))[kind]
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await running.start(kind, request)
    assert raised.value.code() == grpc.StatusCode.INVALID_ARGUMENT


async def test_a_repeated_request_follows_a_confirmed_drain(running: Running) -> None:
    running.fakes.kubernetes.pods.append(pod("web", "w-1"))
    first = await running.start("drain", NodeArguments("w-1", DrainSettings(confirmed=True)))
    assert (await running.start("drain", NodeArguments("w-1", DrainSettings()))).id == first.id


@pytest.mark.parametrize("kind", ["reset", "reboot"])
async def test_a_node_stays_while_a_volume_is_attached(running: Running, kind: str) -> None:
    api, coordinator = running.fakes.kubernetes, running.world.coordinator
    api.listed.append(yaml.safe_load((REPOSITORY / "tests/data/maintenance/volume-still-attached.yaml").read_text()))
    running.world.host_named("w-1").fault = lambda spec, status: replace(status, boot_id="one", reboot_required=())
    coordinator.publisher.publish(force=["w-1"])
    session = coordinator.sessions.session("w-1")
    await running.world.until(lambda: session.status is not None and session.status.boot_id == "one")
    request = requests(AT_ONCE)[kind]
    request = replace(request, all=False, hosts=("w-1",)) if kind == "reboot" else request
    state = await running.end((await running.start(kind, request)).id)
    assert (state.status, "volume data" in state.error, api.deleted) == ("failed", True, [])


async def test_a_plan_is_bounded_and_says_what_it_has_not_checked(running: Running) -> None:
    api, coordinator = running.fakes.kubernetes, running.world.coordinator
    step = hooks.PlannedDrain(HOSTS, DrainSettings(ignore_admission_errors=True))
    api.pods += [pod(f"bare-{number}", "w-1", "") for number in range(100)]
    assert len(await blockers.for_plan(coordinator, step)) == blockers.SHOWN + 1

    async def fail(wanted: dict[str, Any], user: str = "") -> None:
        raise Unavailable("off")

    api.pods[:], api.dry_run = [pod("web", "w-1")], fail  # type: ignore[method-assign]
    assert ["default/web" in str(each) for each in await blockers.for_plan(coordinator, step)] == [True]


@pytest.mark.parametrize(("refusal", "severity"), [(DEAD, "error"), (ApiRefusal(403, "", "policy", {}), "warning")])
async def test_doctor_names_what_refuses_pods(running: Running, refusal: ApiRefusal, severity: str) -> None:
    api = running.fakes.kubernetes
    api.pods.append(pod("database", "w-1"))
    api.pods[0]["metadata"]["ownerReferences"][0]["name"] = "database"
    api.refusals["default"] = refusal
    async with Client(credentials.admitted(running.world.fleet_address, running.world.operator)) as client:
        found = diagnose(await client.checked_overview(thorough=True))
    (problem,) = (each for each in found if each.reason == "PodNotReplaceable")
    assert (problem.severity, problem.detail) == (severity, refusal.message)


@pytest.mark.parametrize(
    ("refusal", "may_wait"),
    [
        (ApiRefusal(429, "", "the webhook migrates the pod", {}), True),
        (ApiRefusal(500, "", "the webhook restarts the pod itself", {}), True),
        (ApiRefusal(429, "TooManyRequests", "a budget", {"causes": [{"reason": "DisruptionBudget"}]}), False),
        (ApiRefusal(422, "Invalid", "a policy", {}), False),
        (DEAD, False),
    ],
)
async def test_a_drain_may_only_wait_for_a_webhook_that_denies_an_eviction(
    running: Running, monkeypatch: pytest.MonkeyPatch, refusal: ApiRefusal, *, may_wait: bool
) -> None:
    async def dry_run(api: object, wanted: dict[str, Any], user: str = "") -> ApiRefusal | None:
        return refusal if wanted["kind"] == "Eviction" else None

    monkeypatch.setattr(type(running.fakes.kubernetes), "dry_run", dry_run)
    running.fakes.kubernetes.pods.append(pod("vm", "w-1"))
    plan = await running.start("drain", NodeArguments("w-1"), dry_run=True)
    (warning,) = [line for line in plan.warnings if "default/vm" in line]
    assert ("may wait" in warning, "will stop" in warning) == (may_wait, not may_wait)


@pytest.mark.parametrize("kind", requests(AT_ONCE))
async def test_a_plan_names_the_orphaned_attachment_that_it_would_wait_for(
    running: Running, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def bound_to(api: object, pods: object) -> set[str]:
        return {"pv-used"}

    monkeypatch.setattr(volumes, "bound_to", bound_to)
    for name in ("pv-orphan", "pv-used"):
        spec = {"nodeName": "w-1", "source": {"persistentVolumeName": name}}
        running.fakes.kubernetes.listed.append({"kind": "VolumeAttachment", "spec": spec})
    plan = await running.start(kind, requests(DrainSettings())[kind], dry_run=True)
    text = "\n".join(plan.warnings)
    assert ("pv-orphan" in text, "pv-used" in text) == (kind in ("reboot", "reset"), False)
