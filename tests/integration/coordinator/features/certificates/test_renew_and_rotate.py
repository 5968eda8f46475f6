"""Certificate renewal and key rotation, with real streams and fake etcd and API servers."""

import base64
from typing import Any
from unittest import mock

import grpc.aio
import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import OperationState, RenewArguments, RotateArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.model.settings.keys import SECRETS, STEPS, Key
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.certificates.rotate import RecordKeyStep

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import CONTROL_PLANES, ENTRIES, QUICK_GATE, Running, arguments

ALL: tuple[Key, ...] = tuple(SECRETS)
CA: tuple[Key, ...] = ("kubernetes", "etcd", "front-proxy")


async def encrypted_cluster(running: Running, hosts: tuple[HostEntry, ...] = ENTRIES) -> None:
    state = await running.start("bootstrap", arguments(hosts, encryption_at_rest=True))
    for entry in hosts:
        await running.join(entry.name, entry.role)
    assert (await running.end(state.id)).status == "succeeded"


async def rotate(running: Running, *keys: Key, **more: Any) -> OperationState:
    return await running.end(
        (await running.start("rotate", RotateArguments(keys, token_refresh_s=0.0, gate=QUICK_GATE, **more))).id
    )


def certificates(running: Running) -> dict[str, str]:
    coordinator = running.world.coordinator
    return {name: coordinator.credentials.ca(name).certificate for name in ("kubernetes", "etcd", "front-proxy")}


async def test_every_host_completes_a_step_before_the_next(running: Running) -> None:
    await encrypted_cluster(running)
    coordinator, before = running.world.coordinator, certificates(running)
    taken: list[tuple[str, str]] = []
    put = coordinator.records.put_host

    def spy(record: HostRecord) -> None:
        if record.key_step and (record.name, record.key_step) not in taken:
            taken.append((record.name, record.key_step))
        put(record)

    coordinator.records.put_host = spy  # type: ignore[method-assign]
    ended = await rotate(running, *ALL)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert taken == [(name, step) for step in STEPS[1:] for name in (*CONTROL_PLANES, "w-1")]
    after = certificates(running)
    assert all(after[name] != before[name] and before[name] not in after[name] for name in before)
    record = coordinator.records.require_cluster()
    assert (record.rotation, record.key_versions) == (None, dict.fromkeys(ALL, 2))
    assert {host.key_step for host in coordinator.records.hosts()} == {""}
    spec = coordinator.publisher.spec("cp-1")
    assert spec.rotating_keys == ()
    assert spec.secrets.keys() == {name for names in SECRETS.values() for name in names} - {"pki/ca-signing.crt"}
    assert coordinator.publisher.spec("w-1").secrets.keys() == {"pki/ca.crt"}


async def test_rotation_can_stop_between_steps_and_hosts_can_join(running: Running) -> None:
    await encrypted_cluster(running, ENTRIES[:1])
    before = certificates(running)
    assert (await rotate(running, *CA, until="accept")).status == "succeeded"
    both = certificates(running)
    assert all(both[name].startswith(before[name]) and both[name] != before[name] for name in before)
    with pytest.raises(grpc.aio.AioRpcError, match="accept step"):
        await rotate(running, *CA, until="accept")
    with pytest.raises(grpc.aio.AioRpcError, match="kubernetes, etcd, front-proxy"):
        await rotate(running, "encryption")
    _, id = await running.join("w-9", "worker")
    assert (await running.end(id)).status == "succeeded"
    assert running.world.coordinator.records.require_host("w-9").key_step == "accept"
    ended = await rotate(running, *CA)
    assert ended.status == "succeeded"
    assert [phase.name for phase in ended.phases].count("record-key-step") == 2, "`accept` is not repeated"
    assert all(not certificates(running)[name].startswith(before[name]) for name in before)


async def test_rotation_gives_a_half_joined_worker_the_keys_without_waiting_for_it(running: Running) -> None:
    await encrypted_cluster(running, ENTRIES[:1])
    coordinator = running.world.coordinator
    _, id = await running.join("w-9", "worker", reports=False)
    running.world.server.runner.abort(id)
    coordinator.publisher.update_host("w-9", stage="node")
    before = coordinator.publisher.spec("w-9")
    assert (await rotate(running, *CA)).status == "succeeded"
    after = coordinator.publisher.spec("w-9")
    assert after.secrets["pki/ca.crt"] != before.secrets.get("pki/ca.crt")
    assert "kubelet" in after.restarts.keys() - before.restarts.keys()


async def test_rotation_updates_ca_bundles_workloads_and_secrets(running: Running) -> None:
    await encrypted_cluster(running, ENTRIES[:1])
    kubernetes, coordinator = running.fakes.kubernetes, running.world.coordinator
    template: dict[str, Any] = {"metadata": {}, "spec": {}}
    proxy = {
        "kind": "DaemonSet",
        "metadata": {"name": "kube-proxy", "namespace": "kube-system"},
        "spec": {"template": template},
        "status": {"desiredNumberScheduled": 0},
    }
    secret = {"kind": "Secret", "metadata": {"name": "t", "namespace": "default"}, "data": {"token": "x"}}
    root = {"kind": "ConfigMap", "metadata": {"name": "kube-root-ca.crt", "namespace": "default"}, "data": {}}
    kubernetes.listed[:] = [proxy, secret, root]
    id = (await running.start("rotate", RotateArguments(("kubernetes", "encryption"), "use", gate=QUICK_GATE))).id

    def waits(what: str) -> bool:
        return any(what in phase.waiting_for for phase in running.world.server.runner.state(id).phases)

    await running.world.until(lambda: waits("kube-root-ca.crt in default"))
    both = coordinator.credentials.ca("kubernetes").certificate
    assert both.count("BEGIN CERTIFICATE") == 2
    root["data"], secret["data"] = {"ca.crt": both}, {"ca.crt": base64.b64encode(both.encode()).decode()}
    await running.world.until(lambda: waits("DaemonSet kube-system/kube-proxy"))
    patched = next(patch for kind, _, patch in kubernetes.patches if kind == "DaemonSet")
    template["metadata"] = patched["spec"]["template"]["metadata"]
    await running.world.until(lambda: waits("kube-root-ca.crt in default"))  # the new CA now comes first
    both = coordinator.credentials.ca("kubernetes").certificate
    root["data"], secret["data"] = {"ca.crt": both}, {"ca.crt": base64.b64encode(both.encode()).decode()}
    assert (await running.end(id)).status == "succeeded"
    assert ("Secret", "t", {}) in kubernetes.patches


async def test_rotation_survives_a_crash_at_every_journal_entry(running: Running) -> None:
    await encrypted_cluster(running, ENTRIES[:1])
    world, killer, before = running.world, Killer(), certificates(running)
    await world.stop()
    world.patch = killer.patch(running.fakes)
    await world.start()
    id = (
        await running.start(
            "rotate", RotateArguments(("kubernetes", "service-account"), token_refresh_s=0.0, gate=QUICK_GATE)
        )
    ).id
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) >= 4 * len(ended.phases)
    record = world.coordinator.records.require_cluster()
    assert (record.rotation, record.key_versions) == (None, {"kubernetes": 2, "service-account": 2})
    after = certificates(running)
    assert {name for name in before if after[name] != before[name]} == {"kubernetes"}


async def test_certificates_are_renewed_one_host_at_a_time(running: Running) -> None:
    await encrypted_cluster(running)
    ended = await running.end(
        (await running.start("renew", RenewArguments(hosts=("cp-2", "cp-1"), gate=QUICK_GATE))).id
    )
    assert (ended.status, [phase.host for phase in ended.phases]) == ("succeeded", ["", "cp-2", "", "cp-1", ""])
    wanted = [running.world.coordinator.publisher.spec(name).renew_before for name in CONTROL_PLANES]
    assert wanted[0] == wanted[1] > wanted[2] == 0.0


@pytest.mark.parametrize(
    ("kind", "what", "words"),
    [
        ("renew", RenewArguments(hosts=("w-1",)), "w-1: not a control-plane host"),
        ("rotate", RotateArguments(CA, skipped=("w-1",)), "cannot skip w-1"),
        ("rotate", RotateArguments(()), "at least one key"),
        ("rotate", RotateArguments(("encryption",)), "not encrypted at rest"),
    ],
)
async def test_invalid_renewals_and_rotations_are_refused(running: Running, kind: str, what: Any, words: str) -> None:
    await running.bootstrap((ENTRIES[0], ENTRIES[3]))
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start(kind, what)


async def test_separate_drop_step_still_waits_for_token_refresh(running: Running) -> None:
    await encrypted_cluster(running)
    assert (await rotate(running, "service-account", until="use")).status == "succeeded"
    id = (await running.start("rotate", RotateArguments(("service-account",), gate=QUICK_GATE))).id
    await running.world.until(lambda: "65 min" in running.world.server.runner.state(id).phases[0].waiting_for)


async def test_no_key_is_dropped_before_every_secret_is_reencrypted(running: Running) -> None:
    await encrypted_cluster(running, ENTRIES[:1])
    kubernetes = running.fakes.kubernetes
    kubernetes.listed.append({"kind": "Secret", "metadata": {"name": "s", "namespace": "default"}})
    with mock.patch.object(kubernetes, "patch", side_effect=Refused("a webhook says no")):
        assert "a webhook says no" in (await rotate(running, "encryption", until="use")).error
        assert "a webhook says no" in (await rotate(running, "encryption")).error
    await RecordKeyStep(step="accept").run(running.world.coordinator)  # as if the operation restarted from its start
    assert running.world.coordinator.records.require_host("cp-1").key_step == "use"
    assert (await rotate(running, "encryption")).status == "succeeded"
    assert ("Secret", "s", {}) in kubernetes.patches
