"""What viewers, operators and admins can do and see."""

import msgspec
import pytest
from kfctl.actions.access import operators
from kfctl.api import credentials
from kfctl.api.client import connect
from kubefort.errors import InvalidInput, Refused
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
from kubefort.model.settings.cluster import S3, ComponentSettings, EtcdSnapshots, HostFile, Proxy, Registry
from kubefort.model.text import quoted
from kubefort.pki import identity
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.documents import LabelsAndTaints, OperationRecord, OperatorRecord
from kubefort_coordinator.main import setup

from tests.explore.callers import enrol, machine, token
from tests.explore.simulation import ADDRESS
from tests.support.coordinator.audit_log import audit


@pytest.fixture
def bare(simulate):
    """A coordinator without a cluster."""
    return simulate(0, 0)


def test_operator_manages_workers_but_cannot_reach_admin(cluster):
    gated = UpgradeArguments("v1.36.3", gate=GateSettings(command=("sh", "-c", "id")))
    stopped = OperationState("upgrade-9", "upgrade", "Upgrade", "paused", (PhaseState("a", "A"),))
    cluster.coordinator.records.put_operation(OperationRecord(stopped, journal.stored(gated)))
    admins_token = token(cluster, "control-plane")
    otto = cluster.add_operator("otto", "operator")

    answer = cluster.call("StartOperation", otto, kind="cordon", arguments=NodeArguments("w1"))
    assert document.decode(answer.operation, OperationState, "").requested_by == "operator/otto"
    own_token = cluster.call("CreateToken", otto, role="worker").token
    assert [listed.id for listed in cluster.call("ListTokens", otto).tokens] == [own_token[:6]]
    forbidden = (
        ("StartOperation", {"kind": "cordon", "arguments": NodeArguments("cp1")}),
        ("StartOperation", {"kind": "upgrade", "arguments": gated}),
        ("StartPlan", {"kind": "multi-minor-upgrade", "arguments": gated}),
        ("StartPlan", {"kind": "apply", "dry_run": True}),
        ("ResumeOperation", {"id": "upgrade-9"}),
        ("AbortOperation", {"id": "upgrade-9"}),
        ("CreateToken", {"role": "control-plane"}),
        ("CreateToken", {"role": "worker", "host": "w1"}),
        ("CreateToken", {"role": "worker", "labels": {"node-restriction.kubernetes.io/a": "b"}}),
        ("DeleteToken", {"id": admins_token[:6]}),
        ("RevokeHost", {"name": "cp1"}),
        ("SetOperatorRole", {"name": "otto", "role": "admin"}),
    )
    for rpc, fields in forbidden:
        with pytest.raises(Refused):
            cluster.call(rpc, otto, **fields)
    refused = [entry for entry in audit(cluster, "otto") if entry.outcome == "refused"]
    assert sum(entry.count for entry in refused if entry.details["required"] == "admin") == len(forbidden)


def test_only_an_admin_sees_secrets(cluster, tmp_path):
    coordinator = cluster.coordinator
    cluster.stop_agent("cp1", "w1", "w2")
    settings = ComponentSettings(
        extra_args={"oidc": "s3cr3t-flag"}, extra_envs={"A": "s3cr3t-env"}, patch={"a": ["s3cr3t-patch"]}
    )
    record = coordinator.records.require_cluster()
    secret_settings = msgspec.structs.replace(
        record.cluster,
        components={"kube-apiserver": settings},
        files=(HostFile("/etc/a", content="user: a\npassword: s3cr3t-file"),),
        registries={"r": Registry(mirrors=("https://u:s3cr3t-mirror@r",), username="s3cr3t-user")},
        proxy=Proxy("http://u:s3cr3t-proxy@p"),
        etcd_snapshots=EtcdSnapshots(s3=S3("bucket", "https://u:s3cr3t-s3@s3")),
        kubelet={"a": "s3cr3t-kubelet"},
    )
    coordinator.records.put_cluster(msgspec.structs.replace(record, cluster=secret_settings))
    status = NodeStatus(
        1,
        False,
        cluster.host("cp1").facts,
        conditions=(Condition("kube-apiserver", False, "bad value s3cr3t-flag", log=("s3cr3t-log",)),),
        pending=(Pending("file", "OutOfSync", "+ s3cr3t-diff"),),
        kubelet=KubeletFiles(flags="s3cr3t-adopted"),
    )
    coordinator.sessions.session("cp1").status = status
    failed = OperationState("configure-9", "configure", "Configure", "failed", (), error="s3cr3t-error")
    coordinator.records.put_operation(OperationRecord(failed, {}))
    wait = coordinator.sessions.not_converged("cp1", 1)
    assert wait is not None
    errors = wait, f"keeps exiting {quoted('last log line', 's3cr3t-log')}"
    for number, error in enumerate(errors):
        restart = OperationState(f"restart-{number}", "restart", "Restart", "failed", (), error=error)
        coordinator.records.put_operation(OperationRecord(restart, {}))
    for event in (
        Event(1.0, "cp1", "ComponentExited", "etcd exited: s3cr3t-line", diff=("s3cr3t-first", "s3cr3t-line")),
        Event(1.0, "cp1", "Failed", "docker run -e A=s3cr3t-env; s3cr3t-file; http://u:s3cr3t-url@p"),
        Event(1.0, "", "OperationFailed", "s3cr3t-error"),
    ):
        coordinator.records.add_event(event)

    def seen_by(who):
        parts = [cluster.call("GetOverview", who).overview]
        parts += [answer.event for answer in cluster.call("WatchEvents", who)]
        parts += [answer.operation for answer in cluster.call("WatchOperation", who, id=failed.id)]
        return b"\n".join(parts)

    assert seen_by(cluster.admin_config).count(b"s3cr3t") == 31
    viewer = cluster.add_operator("vera", "viewer")
    for seen in map(seen_by, (viewer, cluster.add_operator("otto", "operator"))):
        assert b"s3cr3t" not in seen
        overview = document.decode(seen.splitlines()[0], Overview, "")
        assert overview.redacted
        assert overview.cluster.kubernetes_version == secret_settings.kubernetes_version
    (tmp_path / "cluster.yaml").write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\ncomplete: true\n")
    plan = cluster.kfctl("plan", "-f", tmp_path / "cluster.yaml", "--output=json", config=viewer).output
    assert "removals" in plan
    assert "s3cr3t" not in plan


def test_new_operator_keeps_the_private_key(bare, tmp_path):
    config, csr, grant = tmp_path / "home/kfctl.json", tmp_path / "alice.csr", tmp_path / "alice.json"
    csr.write_text(operators.request(config, dry_run=False))

    async def create(name, role, *, dry_run=False):
        async with connect(bare.admin_config) as admin:
            return await operators.create(admin, name, role, csr, dry_run=dry_run)

    bare.do(create("alice", "operator", dry_run=True))
    grant.write_bytes(document.encode(bare.do(create("alice", "operator"))))
    with pytest.raises(Refused):
        bare.do(create("admin", "viewer"))
    assert "PRIVATE" not in csr.read_text() + grant.read_text()
    operators.request(tmp_path / "other.json", dry_run=False)
    with pytest.raises(Refused):
        operators.accept(tmp_path / "other.json", grant, dry_run=False)
    assert operators.accept(config, grant, dry_run=False) == "alice"
    assert [(file.name, file.stat().st_mode & 0o777) for file in config.parent.iterdir()] == [("kfctl.json", 0o600)]

    async def list_as_alice():
        async with connect(config) as alice:
            return await alice.operators()

    listed = [(each.name, each.role, each.created_by, each.caller) for each in bare.do(list_as_alice)]
    assert listed == [("admin", "admin", "", False), ("alice", "operator", "admin", True)]


@pytest.mark.parametrize(("rpc", "fields"), [("RevokeOperator", {}), ("SetOperatorRole", {"role": "operator"})])
def test_revoking_or_demoting_deletes_the_operators_tokens(bare, rpc, fields):
    kept = token(bare)[:6]
    bobs = bare.call("CreateToken", bare.add_operator("bob", "admin"), role="control-plane").token[:6]
    for dry_run, left in ((True, {kept, bobs}), (False, {kept})):
        assert bare.call(rpc, name="bob", dry_run=dry_run, **fields).deleted_tokens == [bobs]
        assert {record.id for record in bare.coordinator.records.tokens()} == left


def test_last_admin_is_removed_only_by_force(bare):
    bare.add_operator("otto", "operator")
    with pytest.raises(Refused):
        bare.call("RevokeOperator", name="admin")
    with pytest.raises(Refused):
        bare.call("SetOperatorRole", name="admin", role="viewer")
    bare.call("SetOperatorRole", name="admin", role="viewer", force=True)
    with pytest.raises(Refused):
        token(bare)


def test_stolen_key_cannot_add_keys_or_inherit_a_local_admins_name(bare, tmp_path):
    records, fleet_ca, key = bare.coordinator.records, bare.coordinator.pki.fleet_ca, identity.new_key()
    certificate = fleet_ca.sign(identity.new_csr(key, ""), "root@cp1", (identity.OPERATORS,))
    records.put_operator(OperatorRecord("root@cp1", (identity.certificate_hash(certificate),), "viewer"))
    viewer = tmp_path / "viewer.json"
    credentials.save(viewer, credentials.admitted(ADDRESS, identity.Identity(key, certificate, fleet_ca.certificate)))
    other = identity.new_csr(identity.new_key(), "root@cp1")
    with pytest.raises(InvalidInput):
        bare.call("RenewIdentity", viewer, csr=other)
    bare.call("RenewIdentity", viewer, csr=identity.new_csr(key, ""))
    record = records.operator("root@cp1")
    assert (record.role, len(record.key_hashes)) == ("viewer", 1)

    (tmp_path / "root.csr").write_text(other)
    setup(bare.coordinator.directory, ADDRESS, tmp_path / "root.csr", tmp_path / "root.pem")
    with pytest.raises(Refused):
        bare.call("ListOperators", viewer)


def test_worker_token_does_not_inherit_the_labels_of_a_trusted_node(cluster):
    left = {
        "vault": LabelsAndTaints({"node-restriction.kubernetes.io/vault": ""}),
        "db": LabelsAndTaints({"disk": "ssd"}),
    }
    cluster.coordinator.publisher.update_cluster(node_metadata=left)
    ottos = cluster.call("CreateToken", cluster.add_operator("otto", "operator"), role="worker").token
    with pytest.raises(Refused):
        enrol(cluster, machine("vault"), ottos)
    assert cluster.coordinator.records.host("vault") is None
    assert enrol(cluster, machine("db", 10), ottos).certificate
    assert enrol(cluster, machine("vault"), token(cluster, host="vault")).certificate


def test_operators_token_gets_no_bgp_password_by_a_hosts_name(cluster):
    coordinator = cluster.coordinator
    password = coordinator.pki.store_file(b"password")
    peers = (
        BgpPeer("192.0.2.253", 65001, hosts=("listed",), password_file=password),
        BgpPeer("192.0.2.254", 65001, host_selector={"rack": "1"}, password_file=password),
    )
    coordinator.publisher.update_cluster(
        cluster=msgspec.structs.replace(coordinator.records.require_cluster().cluster, bgp=Bgp(65010, peers)),
        node_metadata={"removed": LabelsAndTaints({"rack": "1"})},
    )
    otto = cluster.add_operator("otto", "operator")
    with pytest.raises(Refused):
        cluster.call("CreateToken", otto, role="worker", labels={"rack": "1"})
    ottos = cluster.call("CreateToken", otto, role="worker").token
    for host in (machine("listed", 9), machine("removed", 10)):
        with pytest.raises(Refused):
            enrol(cluster, host, ottos)
        assert enrol(cluster, host, token(cluster)).certificate
    assert enrol(cluster, machine("other", 11), ottos).certificate


def test_last_admin_of_three_coordinators_stays_even_with_force(cluster):
    cluster.stop_agent("cp1")  # it would start a replica
    cluster.coordinator.publisher.update_cluster(store_epoch=1)
    with pytest.raises(Refused):
        cluster.call("RevokeOperator", name="admin", force=True)
    cluster.add_operator("bob", "admin")
    cluster.call("RevokeOperator", name="admin", force=True)
    assert cluster.coordinator.records.operator("admin") is None
