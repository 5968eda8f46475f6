"""Test how hosts continue with a coordinator that was restored from a backup."""

import asyncio
import time

import grpc
import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import ConfirmRestoreArguments, ForceSyncArguments
from kubefort.model.settings.cluster import Proxy
from kubefort.pki import identity
from kubefort.system.supervisor import Supervisor
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.core.api.authorization import Caller, authorise, awaits_confirmation
from kubefort_coordinator.core.api.overview import Overviews
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, OperatorRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups.backup import take_over
from kubefort_coordinator.features.backups.backup import write as write_backup
from kubefort_coordinator.features.backups.feature import Backups
from kubefort_coordinator.main import restore_backup
from msgspec.structs import replace

from tests.support.coordinator.operators import add_operator, status_of
from tests.support.coordinator.restores import admit_root, back_up, confirm, lose_and_restore
from tests.support.coordinator.running import Running, events
from tests.support.coordinator.world import LONG


async def test_hosts_follow_restored_coordinator_and_keep_newer_state(running: Running) -> None:
    world, key = running.world, encryption.new_key()
    await running.bootstrap()
    for host in world.hosts:
        host.remembers = True
    file, state = world.directory / "file", world.directory / "state"
    await asyncio.to_thread(write_backup, state, file, encryption.public_key(key))
    assert (await running.end((await running.start("etcd-snapshot", SnapshotArguments("later"))).id)).error == ""
    world.coordinator.publisher.update_host("w-1", ignored_checks=("Mem",))
    await world.until(lambda: world.hosts[3].specs[-1].ignored_checks == ("Mem",))
    restarts = {"etcd": "2026-01-31T12:00:00Z"}
    world.coordinator.publisher.update_host("cp-1", restarts=restarts)
    await world.until(lambda: world.hosts[0].specs[-1].restarts == restarts)
    copies = world.hosts[0].specs[-1].snapshots
    await world.stop()
    state.rename(world.directory / "lost")

    await asyncio.to_thread(restore_backup, state, file, key, "127.0.0.1")
    (world.directory / "lost/bundles").rename(state / "bundles")
    await world.start()
    admit_root(world)
    planes = world.hosts[:3]
    await world.until(lambda: all(host.specs[-1].term > 0 for host in planes))
    await world.until(lambda: not any(not_converged(world.coordinator, host.name) for host in planes))
    assert [host.specs[-1].snapshots for host in planes] == [copies] * 3
    assert planes[0].specs[-1].restarts == restarts, "otherwise all etcd members would restart at once"

    await world.until(lambda: world.coordinator.terms.diverged_fields("w-1") == ["ignored_checks"])
    assert world.hosts[3].specs[-1].ignored_checks == ("Mem",)
    assert any("kfctl restore --sync w-1" in event.message for event in await events(running))
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl restore"):
        await running.start("force-sync", ForceSyncArguments("w-1"))
    await confirm(running)
    (warning,) = (await running.start("force-sync", ForceSyncArguments("w-1"), dry_run=True)).warnings
    assert "ignored_checks" in warning
    assert (await running.end((await running.start("force-sync", ForceSyncArguments("w-1"))).id)).error == ""
    assert len(world.hosts[3].specs[-1].ignored_checks) == 0


async def test_restore_deletes_tokens_lists_access_and_starts_nothing_until_confirmed(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = running.world
    await running.bootstrap()
    await world.token("worker")
    world.coordinator.records.put_operator(OperatorRecord("mallory", ("key",), "admin"))
    await back_up(running)
    world.coordinator.records.delete_operator("mallory")
    await lose_and_restore(running)
    coordinator, asked, passes = world.coordinator, list[bool](), list[None]()

    async def due(_: object) -> None:
        asked.append(coordinator.records.is_unconfirmed())

    def reasons() -> list[str]:
        return [each.reason for each in diagnose(Overviews(coordinator, world.server.runner).overview())]

    monkeypatch.setattr(Backups, "schedule", {"etcd-snapshot": due})
    monkeypatch.setattr(coordinator.audit, "flush", lambda: passes.append(None))
    coordinator.memory(Supervisor).time_scale = 0.001
    loop = asyncio.create_task(scheduler.Scheduler(coordinator, world.server.runner).run())
    await world.until(lambda: len(passes) > 2)
    assert (coordinator.records.tokens(), "RestoreNotConfirmed" in reasons()) == ([], True)
    listed = " ".join((await running.start("confirm-restore", ConfirmRestoreArguments(), dry_run=True)).warnings)
    assert all(name in listed for name in ("mallory (admin)", "cp-1", "w-1"))

    assert (await confirm(running)).error == ""
    await world.until(lambda: bool(asked))
    loop.cancel()
    assert (any(asked), "RestoreNotConfirmed" in reasons()) == (False, False)
    assert (await running.start("confirm-restore", ConfirmRestoreArguments())).id == "", "nothing is left to change"


async def test_only_the_local_root_acts_until_the_restore_is_confirmed(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    former_root = add_operator(world, "root@lost", "admin")
    operators.add_local_admin(world.coordinator.records, "root@lost", former_root.key_hash)
    others = add_operator(world, "mallory", "admin"), former_root
    await back_up(running)
    await world.host_named("w-1").stop()
    await lose_and_restore(running)
    token = control_pb2.CreateTokenRequest(role="control-plane")
    confirmation = control_pb2.StartOperationRequest(kind="confirm-restore", arguments=b"{}")
    for who in others:
        async with world.control(who) as stub:
            assert await status_of(stub.CreateToken(token)) is grpc.StatusCode.PERMISSION_DENIED
            assert await status_of(stub.StartOperation(confirmation)) is grpc.StatusCode.PERMISSION_DENIED
            assert await status_of(stub.GetOverview(control_pb2.GetOverviewRequest())) is grpc.StatusCode.OK
    assert (await confirm(running)).error == ""
    async with world.control(others[0]) as stub:
        assert await status_of(stub.CreateToken(token)) is grpc.StatusCode.OK
    assert [each.name for each in world.coordinator.records.hosts() if each.power.before_restore] == ["w-1"]


async def test_only_the_restoring_host_gets_secrets_until_the_restore_is_confirmed(running: Running) -> None:
    async def served(name: str) -> list[bool]:
        host = world.host_named(name)
        assert host.identity is not None
        csr = identity.new_csr(host.identity.key, name)
        async with host.stub() as stub:
            calls = (
                stub.FetchSecret(fleet_pb2.FetchSecretRequest(name="pki/ca.key")),
                stub.SignCertificate(fleet_pb2.SignCertificateRequest(name="apiserver", csr=csr)),
                stub.RenewIdentity(fleet_pb2.RenewIdentityRequest(csr=csr)),
                stub.FetchArtifact(fleet_pb2.FetchArtifactRequest(sha256=artifact)).read(),
            )
            return [await status_of(each) is grpc.StatusCode.OK for each in calls]

    world = running.world
    await running.bootstrap()
    artifact, mallory = world.coordinator.publisher.artifacts()[0].sha256, add_operator(world, "mallory", "admin")
    await back_up(running)
    world.coordinator.publisher.update_host("cp-3", key_hashes=())
    await world.host_named("cp-3").stop()
    await lose_and_restore(running)
    records = world.coordinator.records
    records.put_settings(CoordinatorSettings("192.0.2.2"))
    assert [await served(name) for name in ("cp-2", "cp-3")] == [[True] * 4, [False] * 4]
    assert awaits_confirmation(Caller(identity.AGENTS, "cp-2", "192.0.2.77"), records), "its key, used elsewhere"
    with pytest.raises(Unavailable):
        authorise("/kubefort.v1.FleetService/RenewIdentity", mallory.certificate, "192.0.2.77", records)
    assert (await confirm(running)).error == ""
    assert await served("cp-3") == [True] * 4


async def test_a_spec_reveals_no_credential_until_the_restore_is_confirmed(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    await back_up(running)
    await lose_and_restore(running)
    host, coordinator = world.host_named("w-1"), world.coordinator
    await world.until(lambda: host.specs[-1].term > 0)
    proxy = Proxy(http_proxy="http://user:password@proxy.example:3128")
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, proxy=proxy))
    await coordinator.questions.keys.ask("w-1", (), LONG)  # a spec would be sent before this question
    assert host.specs[-1].cluster.proxy is None
    assert (await confirm(running)).error == ""
    await world.until(lambda: host.specs[-1].cluster.proxy == proxy)


async def test_offline_host_receives_changes_made_after_restore(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    offline = world.host_named("w-1")
    offline.remembers = True
    await offline.stop()
    await world.stop()
    await asyncio.to_thread(take_over, world.directory / "state", "127.0.0.1")
    await world.start()
    world.coordinator.publisher.update_host("w-1", ignored_checks=("Mem",))
    offline.start()
    await world.until(lambda: offline.specs[-1].ignored_checks == ("Mem",))


def hello_with_undecodable_spec(term: int, generation: int) -> fleet_pb2.ConnectRequest:
    spec = b'{"fieldOfANewerVersion": true}'
    hello = fleet_pb2.Hello(protocol=1, time=time.time(), term=term, generation=generation, spec=spec)
    return fleet_pb2.ConnectRequest(hello=hello)


async def test_superseded_coordinator_is_fenced_even_if_it_cannot_decode_the_spec(running: Running) -> None:
    await running.bootstrap()
    host = running.world.host_named("w-1")
    await host.stop()
    async with host.stub() as stub:
        call = stub.Connect()
        await call.write(hello_with_undecodable_spec(term=1, generation=1))
        with pytest.raises(grpc.aio.AioRpcError):
            await call.read()
    assert "CoordinatorReplaced" in [event.reason for event in await events(running)]


async def test_restored_coordinator_withholds_its_spec_if_it_cannot_decode_a_newer_one(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    host = world.host_named("w-1")
    await host.stop()
    await world.stop()
    await asyncio.to_thread(take_over, world.directory / "state", "127.0.0.1")
    await world.start()
    async with host.stub() as stub:
        call = stub.Connect()
        await call.write(hello_with_undecodable_spec(term=0, generation=500))
        await world.until(lambda: world.coordinator.terms.diverged_fields("w-1") == ["spec"])
        await running.start("force-sync", ForceSyncArguments("w-1"))
        assert (await call.read()).routes
        first = document.decode((await call.read()).spec, NodeSpec, "spec")
    assert first.generation == 501
