"""What viewers, operators and admins can do and see, over real TLS."""

import asyncio
from pathlib import Path

import grpc
import msgspec
import pytest
from kfctl.actions.access import operators
from kfctl.actions.settings import apply
from kfctl.api import credentials
from kfctl.api.client import Client, connect
from kfctl.cli.source_options import Sources
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.status import Condition, Event, KubeletFiles, NodeStatus, Pending
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.operations.operation import (
    GateSettings,
    NodeArguments,
    OperationState,
    PhaseState,
    UpgradeArguments,
)
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import S3, ComponentSettings, EtcdSnapshots, HostEntry, HostFile, Proxy, Registry
from kubefort.model.text import quoted
from kubefort.pki import identity
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.documents import LabelsAndTaints, OperationRecord
from kubefort_coordinator.main import setup

from tests.support.coordinator.operators import add_operator, audit, status_of
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import World

HOSTS = (HostEntry("cp-1", "control-plane"), HostEntry("w-1", "worker"))
OK, DENIED = grpc.StatusCode.OK, grpc.StatusCode.PERMISSION_DENIED


async def test_operator_manages_workers_but_cannot_reach_admin(running: Running) -> None:
    world = running.world
    await running.bootstrap(HOSTS)
    gated = UpgradeArguments("v1.36.3", gate=GateSettings(command=("sh", "-c", "id")))
    stopped = OperationState("upgrade-9", "upgrade", "Upgrade", "paused", (PhaseState("a", "A"),))
    world.coordinator.records.put_operation(OperationRecord(stopped, journal.stored(gated)))
    admins_token = await world.token("control-plane")

    def cordon(host: str) -> wire.StartOperationRequest:
        return wire.StartOperationRequest(kind="cordon", arguments=document.encode(NodeArguments(host)))

    async with world.control(add_operator(world, "otto", "operator")) as stub:
        answer = await stub.StartOperation(cordon("w-1"))
        assert document.decode(answer.operation, OperationState, "").requested_by == "operator/otto"
        own_token = (await stub.CreateToken(wire.CreateTokenRequest(role="worker"))).token
        assert [each.id for each in (await stub.ListTokens(wire.ListTokensRequest())).tokens] == [own_token[:6]]
        forbidden = (
            stub.StartOperation(cordon("cp-1")),
            stub.StartOperation(wire.StartOperationRequest(kind="upgrade", arguments=document.encode(gated))),
            stub.StartPlan(wire.StartPlanRequest(kind="multi-minor-upgrade", arguments=document.encode(gated))),
            stub.StartPlan(wire.StartPlanRequest(kind="apply", dry_run=True)),
            stub.ResumeOperation(wire.ResumeOperationRequest(id="upgrade-9")),
            stub.AbortOperation(wire.AbortOperationRequest(id="upgrade-9")),
            stub.CreateToken(wire.CreateTokenRequest(role="control-plane")),
            stub.CreateToken(wire.CreateTokenRequest(role="worker", host="w-1")),
            stub.CreateToken(wire.CreateTokenRequest(role="worker", labels={"node-restriction.kubernetes.io/a": "b"})),
            stub.DeleteToken(wire.DeleteTokenRequest(id=admins_token[:6])),
            stub.RevokeHost(wire.RevokeHostRequest(name="cp-1")),
            stub.SetOperatorRole(wire.SetOperatorRoleRequest(name="otto", role="admin")),
        )
        assert {await status_of(each) for each in forbidden} == {DENIED}
    refused = [each for each in await audit(world, "otto") if each.outcome == "refused"]
    assert sum(each.count for each in refused if each.details["required"] == "admin") == len(forbidden)


async def test_only_an_admin_sees_secrets(running: Running, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    world, coordinator = running.world, running.world.coordinator
    await running.bootstrap(HOSTS)
    await world.hosts[0].stop()
    settings = ComponentSettings(
        extra_args={"oidc": "s3cr3t-flag"}, extra_envs={"A": "s3cr3t-env"}, patch={"a": ["s3cr3t-patch"]}
    )
    record = coordinator.records.require_cluster()
    cluster = msgspec.structs.replace(
        record.cluster,
        components={"kube-apiserver": settings},
        files=(HostFile("/etc/a", content="user: a\npassword: s3cr3t-file"),),
        registries={"r": Registry(mirrors=("https://u:s3cr3t-mirror@r",), username="s3cr3t-user")},
        proxy=Proxy("http://u:s3cr3t-proxy@p"),
        etcd_snapshots=EtcdSnapshots(s3=S3("bucket", "https://u:s3cr3t-s3@s3")),
        kubelet={"a": "s3cr3t-kubelet"},
    )
    coordinator.records.put_cluster(msgspec.structs.replace(record, cluster=cluster))
    status = NodeStatus(
        1,
        False,
        world.hosts[0].facts,
        conditions=(Condition("kube-apiserver", False, "bad value s3cr3t-flag", log=("s3cr3t-log",)),),
        pending=(Pending("file", "OutOfSync", "+ s3cr3t-diff"),),
        kubelet=KubeletFiles(flags="s3cr3t-adopted"),
    )
    coordinator.sessions.session("cp-1").status = status
    failed = OperationState("configure-9", "configure", "Configure", "failed", (), error="s3cr3t-error")
    coordinator.records.put_operation(OperationRecord(failed, {}))
    wait = coordinator.sessions.not_converged("cp-1", 1)
    assert wait is not None
    errors = wait, f"keeps exiting {quoted('last log line', 's3cr3t-log')}"
    for number, error in enumerate(errors):
        restart = OperationState(f"restart-{number}", "restart", "Restart", "failed", (), error=error)
        coordinator.records.put_operation(OperationRecord(restart, {}))
    for event in (
        Event(1.0, "cp-1", "ComponentExited", "etcd exited: s3cr3t-line", diff=("s3cr3t-first", "s3cr3t-line")),
        Event(1.0, "cp-1", "Failed", "docker run -e A=s3cr3t-env; s3cr3t-file; http://u:s3cr3t-url@p"),
        Event(1.0, "", "OperationFailed", "s3cr3t-error"),
    ):
        coordinator.records.add_event(event)

    async def seen_by(who: identity.Identity) -> bytes:
        async with world.control(who) as stub:
            parts = [(await stub.GetOverview(wire.GetOverviewRequest())).overview]
            parts += [each.event async for each in stub.WatchEvents(wire.WatchEventsRequest())]
            parts += [each.operation async for each in stub.WatchOperation(wire.WatchOperationRequest(id=failed.id))]
        return b"\n".join(parts)

    viewer = add_operator(world, "vera", "viewer")
    full, *others = await asyncio.gather(*map(seen_by, (world.operator, viewer, add_operator(world, "o", "operator"))))
    assert full.count(b"s3cr3t") == 24
    for seen in others:
        assert b"s3cr3t" not in seen
        overview = document.decode(seen.splitlines()[0], Overview, "")
        assert overview.redacted
        assert overview.cluster is not None
        assert overview.cluster.kubernetes_version == cluster.kubernetes_version
    credentials.save(tmp_path / "kfctl.json", credentials.admitted(world.fleet_address, viewer))
    (tmp_path / "cluster.yaml").write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\ncomplete: true\n")
    await asyncio.to_thread(apply.show, tmp_path / "kfctl.json", tmp_path / "cluster.yaml", Sources(), "json")
    plan = capsys.readouterr().out
    assert "removals" in plan
    assert "s3cr3t" not in plan


async def test_new_operator_keeps_the_private_key(world: World, tmp_path: Path) -> None:
    config, csr, grant = tmp_path / "home/kfctl.json", tmp_path / "alice.csr", tmp_path / "alice.json"
    csr.write_text(operators.request(config, dry_run=False))
    async with Client(credentials.admitted(world.fleet_address, world.operator)) as admin:
        await operators.create(admin, "alice", "operator", csr, dry_run=True)
        grant.write_bytes(document.encode(await operators.create(admin, "alice", "operator", csr, dry_run=False)))
        with pytest.raises(Refused):
            await operators.create(admin, "admin", "viewer", csr, dry_run=False)
    assert "PRIVATE" not in csr.read_text() + grant.read_text()
    operators.request(tmp_path / "other.json", dry_run=False)
    with pytest.raises(Refused):
        operators.accept(tmp_path / "other.json", grant, dry_run=False)
    assert operators.accept(config, grant, dry_run=False) == "alice"
    assert [(each.name, each.stat().st_mode & 0o777) for each in config.parent.iterdir()] == [("kfctl.json", 0o600)]
    async with connect(config) as alice:
        listed = [(each.name, each.role, each.created_by, each.caller) for each in await alice.operators()]
    assert listed == [("admin", "admin", "", False), ("alice", "operator", "admin", True)]


@pytest.mark.parametrize("role", ["", "operator"])
async def test_revoking_or_demoting_deletes_the_operators_tokens(world: World, role: str) -> None:
    kept = await world.token("worker")
    async with world.control(add_operator(world, "bob", "admin")) as stub:
        token = (await stub.CreateToken(wire.CreateTokenRequest(role="control-plane"))).token
    async with world.control() as stub:
        for dry_run, left in ((True, [kept[:6], token[:6]]), (False, [kept[:6]])):
            answer = await (
                stub.SetOperatorRole(wire.SetOperatorRoleRequest(name="bob", role=role, dry_run=dry_run))
                if role
                else stub.RevokeOperator(wire.RevokeOperatorRequest(name="bob", dry_run=dry_run))
            )
            assert answer.deleted_tokens == [token[:6]]
            assert [each.id for each in world.coordinator.records.tokens()] == left


async def test_last_admin_is_removed_only_by_force(world: World) -> None:
    add_operator(world, "otto", "operator")
    async with world.control() as stub:
        assert await status_of(stub.RevokeOperator(wire.RevokeOperatorRequest(name="admin"))) is DENIED
        demote = wire.SetOperatorRoleRequest(name="admin", role="viewer")
        assert await status_of(stub.SetOperatorRole(demote)) is DENIED
        demote.force = True
        assert await status_of(stub.SetOperatorRole(demote)) is OK
        assert await status_of(stub.CreateToken(wire.CreateTokenRequest(role="worker"))) is DENIED


async def test_stolen_key_cannot_add_keys_or_inherit_a_local_admins_name(world: World, tmp_path: Path) -> None:
    viewer, other = add_operator(world, "root@cp1", "viewer"), identity.new_csr(identity.new_key(), "root@cp1")
    async with identity.channel(world.fleet_address, viewer) as channel:
        renew = FleetServiceStub(channel).RenewIdentity
        assert await status_of(renew(fleet_pb2.RenewIdentityRequest(csr=other))) is grpc.StatusCode.INVALID_ARGUMENT
        assert await status_of(renew(fleet_pb2.RenewIdentityRequest(csr=identity.new_csr(viewer.key, "")))) is OK
    record = world.coordinator.records.operator("root@cp1")
    assert record is not None
    assert (record.role, len(record.key_hashes)) == ("viewer", 1)
    (tmp_path / "root.csr").write_text(other)
    setup(world.coordinator.directory, "127.0.0.1", tmp_path / "root.csr", tmp_path / "root.pem")
    async with world.control(viewer) as stub:
        assert await status_of(stub.ListOperators(wire.ListOperatorsRequest())) is DENIED


async def test_worker_token_does_not_inherit_the_labels_of_a_trusted_node(running: Running) -> None:
    world = running.world
    await running.bootstrap(HOSTS[:1])
    left = {
        "vault": LabelsAndTaints({"node-restriction.kubernetes.io/vault": ""}),
        "db": LabelsAndTaints({"disk": "ssd"}),
    }
    world.coordinator.publisher.update_cluster(node_metadata=left)
    async with world.control(add_operator(world, "otto", "operator")) as stub:
        token = (await stub.CreateToken(wire.CreateTokenRequest(role="worker"))).token
    host = world.host("vault")
    assert await status_of(host.enrol(token)) is DENIED
    assert world.coordinator.records.host("vault") is None
    assert (await world.host("db").enrol(token)).certificate
    assert (await host.enrol(await world.token("worker", host="vault"))).certificate


async def test_operators_token_gets_no_bgp_password_by_a_hosts_name(running: Running) -> None:
    world = running.world
    await running.bootstrap(HOSTS[:1])
    password, cluster = (
        world.coordinator.pki.store_file(b"password"),
        world.coordinator.records.require_cluster().cluster,
    )
    peers = (
        BgpPeer("192.0.2.253", 65001, hosts=("listed",), password_file=password),
        BgpPeer("192.0.2.254", 65001, host_selector={"rack": "1"}, password_file=password),
    )
    world.coordinator.publisher.update_cluster(
        cluster=msgspec.structs.replace(cluster, bgp=Bgp(65010, peers)),
        node_metadata={"removed": LabelsAndTaints({"rack": "1"})},
    )
    async with world.control(add_operator(world, "otto", "operator")) as stub:
        assert await status_of(stub.CreateToken(wire.CreateTokenRequest(role="worker", labels={"rack": "1"}))) is DENIED
        token = (await stub.CreateToken(wire.CreateTokenRequest(role="worker"))).token
    for host in map(world.host, ("listed", "removed")):
        assert await status_of(host.enrol(token)) is DENIED
        assert (await host.enrol(await world.token("worker"))).certificate
    assert (await world.host("other").enrol(token)).certificate


async def test_last_admin_of_three_coordinators_stays_even_with_force(running: Running) -> None:
    world = running.world
    await running.bootstrap(HOSTS[:1])
    records = world.coordinator.records
    records.put_cluster(msgspec.structs.replace(records.require_cluster(), store_epoch=1))
    revoke = wire.RevokeOperatorRequest(name="admin", force=True)
    async with world.control() as stub:
        assert await status_of(stub.RevokeOperator(revoke)) is DENIED
        add_operator(world, "bob", "admin")
        assert await status_of(stub.RevokeOperator(revoke)) is OK
