"""Test that a restored coordinator keeps the keys, versions and etcd data that the hosts got after its backup."""

import hashlib
from functools import partial

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.spec import EtcdMembership, VipKeyReference
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import (
    ConfirmRestoreArguments,
    ForceSyncArguments,
    GateSettings,
    RotateArguments,
    ServicePoolArguments,
)
from kubefort.model.settings.keys import SECRETS
from kubefort.system import files
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.desired.render import changed_since
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.restores import back_up, confirm, lose_and_restore
from tests.explore.templates import NEW, OLD
from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.services import POOL, set_pool

ALL = tuple(SECRETS)
SECRET_NAMES = [name for names in SECRETS.values() for name in names]
NAMES = ("cp1", "cp2", "w1")
QUICK = GateSettings(settle_s=0.0)


def fetch_secrets(cluster, held, spec):
    """Fetch a secret if it is missing or the spec names another digest, as an agent does."""
    for name in (*SECRET_NAMES, *(key.secret for key in spec.vip_keys)):
        contents = held.setdefault(name, [])
        if not contents or spec.secrets.get(name) not in (None, hashlib.sha256(contents[-1]).hexdigest()):
            contents.append(cluster.coordinator.credentials.secret(name, spec.node.name))


async def send_secrets(held, agent, stub, order):
    """Send the current content of each secret, and the one before it."""
    found = [fleet_pb2.HeldSecret(name=name, content=one) for name in order.names for one in held.get(name, [])[-2:]]
    await stub.ReportKeys(fleet_pb2.ReportKeysRequest(id=order.id, secrets=found))


@pytest.fixture
def cluster(simulate):
    """Return a cluster that has just been backed up, and whose control-plane hosts keep their secrets."""
    cluster = simulate(2, 1, encryption_at_rest=True, releases={OLD: "3.6.13", NEW: "3.6.14"})
    for host in cluster.hosts[:2]:
        held = {}
        fetch_secrets(cluster, held, host.spec)
        host.on_apply = partial(fetch_secrets, cluster, held)
        host.answers["keys"] = partial(send_secrets, held)
    back_up(cluster)
    return cluster


def run(cluster, kind, arguments):
    assert cluster.run(kind, arguments).error == ""


def rotate(cluster, keys, until="drop"):
    run(cluster, "rotate", RotateArguments(keys, until, token_refresh_s=0.0, gate=QUICK))


def secrets(cluster):
    return {name: cluster.coordinator.credentials.secret(name, "cp1") for name in SECRET_NAMES}


def specs(cluster):
    cluster.wait(10)
    return {host.name: host.spec for host in cluster.hosts}


def assert_hosts_follow_unchanged(cluster, before):
    for name, spec in specs(cluster).items():
        assert (name, spec.term > 0, changed_since(before[name], spec, 0.0)) == (name, True, [])


@pytest.mark.parametrize("last", ["use", "drop"])
def test_keys_of_two_rotations_are_learned_and_can_be_rotated_again(cluster, last):
    rotate(cluster, ALL)
    rotate(cluster, ALL, last)
    before, held = secrets(cluster), specs(cluster)
    lose_and_restore(cluster)
    with pytest.raises(Refused, match="kfctl restore"):
        rotate(cluster, ("encryption",))
    assert confirm(cluster).error == ""
    assert secrets(cluster) == before
    assert_hosts_follow_unchanged(cluster, held)
    rotate(cluster, ALL)
    assert cluster.coordinator.records.require_cluster().key_versions == dict.fromkeys(ALL, 3 + (last == "drop"))


def test_a_rotation_that_finished_after_the_backup_is_not_resumed_in_place_of_a_new_one(cluster):
    cluster.stop_agent("cp2")
    assert cluster.start("rotate", RotateArguments(("encryption",), token_refresh_s=0.0)).status == "running"
    back_up(cluster)
    cluster.start_agent("cp2")
    assert cluster.finish().error == ""
    lose_and_restore(cluster)
    assert confirm(cluster).error == ""
    rotate(cluster, ("encryption",))
    assert cluster.coordinator.records.require_cluster().key_versions == {"encryption": 3}


def test_a_ca_that_only_the_lost_coordinator_could_sign_with_is_dropped(cluster):
    rotate(cluster, ("etcd", "encryption"), "accept")
    before = secrets(cluster)
    lose_and_restore(cluster)
    assert confirm(cluster).error == ""
    run(cluster, "force-sync", ForceSyncArguments("cp1"))
    after = secrets(cluster)
    assert [name for name in before if after[name] != before[name]] == ["pki/etcd/ca.crt"]
    assert cluster.coordinator.records.require_cluster().rotation.keys == ("encryption",)


def test_force_sync_learns_the_key_of_a_host_that_connects_after_the_confirmation(cluster):
    rotate(cluster, ("encryption",))
    before, held = secrets(cluster), specs(cluster)
    cluster.stop_agent(*NAMES)
    lose_and_restore(cluster)
    confirm(cluster)
    coordinator = cluster.coordinator
    coordinator.pki.ensure_key("encryption", 2, "ECDSA-P256")  # a different key with the same version
    other = coordinator.pki.secret("version-2/encryption-config")
    cluster.start_agent(*NAMES)
    assert all(coordinator.terms.diverged_fields(name) for name in NAMES)
    with pytest.raises(Refused, match="--sync cp1"):
        rotate(cluster, ("encryption",))
    run(cluster, "force-sync", ForceSyncArguments("cp1"))
    assert secrets(cluster) == before
    assert coordinator.pki.secret("version-2/encryption-config.replaced") == other
    assert_hosts_follow_unchanged(cluster, held)


def test_keys_that_only_one_host_claims_are_not_learned_until_the_other_is_revoked(cluster):
    stale = specs(cluster)["cp2"]
    rotate(cluster, ("kubernetes",))
    before = secrets(cluster)
    cluster.stop_agent("cp2")
    cluster.host("cp2").spec = stale
    lose_and_restore(cluster)
    cluster.start_agent("cp2")
    assert cluster.host("cp2").spec.term
    assert "cp2" in confirm(cluster).error
    assert cluster.coordinator.records.is_unconfirmed()
    assert secrets(cluster) != before
    cluster.coordinator.publisher.update_host("cp2", key_hashes=())
    assert confirm(cluster).error == ""
    assert secrets(cluster) == before


def test_vrrp_keys_etcd_memberships_and_run_modes_are_learned(cluster):
    coordinator = cluster.coordinator
    newer_key = VipKeyReference(2, coordinator.pki.ensure_vip_key(2))
    coordinator.publisher.update_cluster(vip_keys=(newer_key,), vip_send_key=2)
    rebuilt = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "existing", "8e9e05c52164694d")
    coordinator.publisher.update_host("cp2", etcd=rebuilt, run_modes={"etcd": "systemd"})
    key, held = coordinator.pki.secret("vip-key-2"), specs(cluster)
    lose_and_restore(cluster)
    assert confirm(cluster).error == ""
    assert cluster.coordinator.pki.secret("vip-key-2") == key
    assert_hosts_follow_unchanged(cluster, held)


def test_an_outdated_pool_is_named_and_can_be_replaced_before_the_confirmation(cluster):
    set_pool(cluster.coordinator, POOL)
    back_up(cluster)
    set_pool(cluster.coordinator, newer := ServiceLoadBalancer(("192.0.2.220",)))
    held = specs(cluster)
    lose_and_restore(cluster)
    plan = cluster.start("confirm-restore", ConfirmRestoreArguments(), dry_run=True)
    assert any(POOL.addresses[0] in warning for warning in plan.warnings)
    run(cluster, "service-pool", ServicePoolArguments(newer))
    assert_hosts_follow_unchanged(cluster, held)


@pytest.mark.parametrize("etcd_only", [False, True])
def test_an_upgrade_is_learned_once_its_bundle_is_added(cluster, etcd_only):
    coordinator = cluster.coordinator
    with coordinator.publisher.transaction():
        coordinator.publisher.update_host("w1", version=OLD)  # the upgrade skipped it
        if etcd_only:
            for name in ("cp1", "cp2"):
                coordinator.publisher.update_host(name, overrides={"etcd": NEW})
        else:
            upgraded = replace(coordinator.records.require_cluster().cluster, kubernetes_version=NEW)
            coordinator.publisher.update_cluster(cluster=upgraded)
    held = specs(cluster)
    (coordinator.directory / "bundles" / NEW).rename(cluster.directory / "gone")
    lose_and_restore(cluster)
    assert "kfctl bundle add" in confirm(cluster).hint
    cluster.coordinator.bundles.add(bundle(cluster.directory / "new", NEW, etcd="3.6.14"))
    assert confirm(cluster).error == ""
    assert_hosts_follow_unchanged(cluster, held)
    assert cluster.coordinator.records.require_cluster().cluster.kubernetes_version == (OLD if etcd_only else NEW)


def test_hosts_that_joined_after_the_backup_are_added_again_without_being_set_up(cluster):
    later = {"cp3": "control-plane", "w2": "worker"}
    for name, role in later.items():
        cluster.join(name, role)
        assert cluster.finish().error == ""
    held = specs(cluster)
    cluster.stop_agent(*later)
    lose_and_restore(cluster)
    assert confirm(cluster).error == ""
    joins = []
    for name, role in reversed(later.items()):  # so that each is first given the pod addresses of the other
        token = cluster.call("CreateToken", role=role, uses=1, host=name).token
        joins.append(cluster.simulation.enrol(cluster.host(name), token).operation_id)
    cluster.start_agent(*later)
    assert [cluster.finish(id).error for id in joins] == ["", ""]
    assert_hosts_follow_unchanged(cluster, held)
    assert {spec.stage for host in cluster.hosts for spec in host.specs if spec.term} == {"node"}


async def test_a_real_agent_sends_only_the_secrets_that_it_is_asked_for(loopback, agent):
    for name in ("pki/sa.key", "pki/ca.key"):
        files.write(agent / "var/lib/kubefort/secrets" / name, f"content of {name}")
    answer = await loopback.coordinator.questions.keys.ask("cp-1", ("pki/sa.key", "../identity/tls.key"), LONG)
    assert answer == [("pki/sa.key", b"content of pki/sa.key")]
