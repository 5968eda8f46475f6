"""Virtual IP moves and key rotation."""

import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.network.vip import HealthStatus, status_of
from kubefort.model.operations.operation import ResetArguments, VipMoveArguments, VipRotateKeyArguments
from kubefort_coordinator.lifecycle.hosts import vip as virtualip
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key
from msgspec.structs import replace

from tests.support.coordinator.plans import succeeds, waiting_for

ROTATION = "vip-rotate-key", VipRotateKeyArguments()
UNHEALTHY = HealthStatus(healthy=False, reason="HTTP 500")


@pytest.fixture
def cluster(simulate):
    """cp1 holds the virtual IP."""
    return simulate(3, 1)


def report(cluster, name, **changes):
    """Have a host report these fields of kubefort-vip's status, whatever is true."""

    def edit(_, status):
        return replace(status, vip=msgspec.to_builtins(replace(status_of(status.vip), **changes)))

    cluster.host(name).edit_status = edit
    cluster.wait(5)


def holder(cluster):
    return cluster.simulation.vip_holder.name


def preferences(cluster):
    return [host.spec.vip_holder for host in cluster.hosts[:3]]


def record(cluster):
    return cluster.coordinator.records.require_cluster()


def key_steps(cluster):
    """Return the accepted keys, the signing key and the mode of each spec that cp2 has received."""
    specs = cluster.host("cp2").specs
    return [([key.id for key in spec.vip_keys], spec.vip_send_key, spec.vip_auth) for spec in specs]


def start_and_wait(cluster, kind, arguments):
    id = cluster.start(kind, arguments).id
    cluster.wait(5)
    return id


def test_move_clears_the_preference_once_the_host_holds_the_address(cluster):
    generation = cluster.host("w1").spec.generation
    assert succeeds(cluster.run("vip-move", VipMoveArguments("cp3"))).title == "Move the virtual IP to cp3"
    assert (holder(cluster), preferences(cluster)) == ("cp3", ["", "", ""])
    assert cluster.host("w1").spec.generation == generation


def test_move_defaults_to_the_next_eligible_host(cluster):
    report(cluster, "cp2", health=UNHEALTHY)
    for expected in ("cp3", "cp1"):
        cluster.run("vip-move", VipMoveArguments())
        assert holder(cluster) == expected


def test_a_move_to_the_holder_changes_nothing(cluster):
    generations = [host.spec.generation for host in cluster.hosts]
    succeeds(cluster.run("vip-move", VipMoveArguments("cp1")))
    assert [host.spec.generation for host in cluster.hosts] == generations


def test_aborted_move_clears_the_preference(cluster):
    cluster.host("cp2").is_stuck = True
    start_and_wait(cluster, "vip-move", VipMoveArguments("cp2"))
    assert (waiting_for(cluster), cluster.host("cp2").spec.vip_holder) == ("cp2 to take the virtual IP", "cp2")
    cluster.abort()
    assert (holder(cluster), preferences(cluster)) == ("cp1", ["", "", ""])


def test_move_waits_for_the_old_holder_to_release_the_address(cluster):
    report(cluster, "cp1", holder=True)
    start_and_wait(cluster, "vip-move", VipMoveArguments("cp2"))
    assert waiting_for(cluster) == "cp1 to release the virtual IP"
    report(cluster, "cp1", holder=False)
    succeeds(cluster.operation())


def test_move_to_an_ineligible_host_is_refused(cluster):
    report(cluster, "cp2", health=UNHEALTHY)
    cluster.stop_agent("cp3")
    for host, why in (
        ("cp2", "cp2 is unhealthy"),
        ("cp3", "cp3 is not connected"),
        ("w1", "w1 is not a control-plane host"),
        ("", "eligible"),
        ("cp9", "there is no host cp9"),
    ):
        with pytest.raises(Refused, match=why):
            cluster.start("vip-move", VipMoveArguments(host))
    assert [state.kind for state in cluster.operations] == ["bootstrap"]


def test_operations_are_refused_without_a_virtual_ip(simulate):
    cluster = simulate(3, 1, vip=None)
    for kind, arguments in (("vip-move", VipMoveArguments()), ROTATION):
        with pytest.raises(Refused, match="no virtual IP"):
            cluster.start(kind, arguments)
    assert not rotate_key.rotation_due(cluster.coordinator)


def test_rotation_accepts_then_uses_then_drops_keys(cluster):
    cluster.host("cp2").specs.clear()
    began = cluster.now
    succeeds(cluster.run(*ROTATION))
    assert key_steps(cluster) == [([1, 2], 1, "enforce"), ([1, 2], 2, "enforce"), ([2], 2, "enforce")]
    assert began <= record(cluster).vip_rotated <= cluster.now
    assert [path.name for path in (cluster.coordinator.directory / "secrets").glob("vip-key-*")] == ["vip-key-2"]
    assert "VipKeyRotated" in [event.reason for event in cluster.events()]


def test_new_key_is_not_used_until_every_host_has_it(cluster):
    cluster.host("cp2").is_silent = True
    id = start_and_wait(cluster, *ROTATION)
    assert waiting_for(cluster) == f"cp2 to apply generation {cluster.host('cp2').spec.generation}"
    assert (record(cluster).vip_send_key, len(record(cluster).vip_keys)) == (1, 2)
    cluster.abort()
    cluster.host("cp2").is_silent = False
    assert succeeds(cluster.run(*ROTATION)).id == id
    assert [key.id for key in record(cluster).vip_keys] == [2]


def test_rotation_waits_for_kubefort_vip_to_report_the_key(cluster):
    report(cluster, "cp2", auth_key_ids=(1,))
    start_and_wait(cluster, *ROTATION)
    assert waiting_for(cluster) == "kubefort-vip on cp2 to accept key 2"
    report(cluster, "cp2")
    succeeds(cluster.finish())


def test_first_key_enables_authentication_in_compatible_steps(cluster):
    cluster.coordinator.publisher.update_cluster(vip_keys=())
    cluster.wait()
    cluster.host("cp2").specs.clear()
    succeeds(cluster.run(*ROTATION))
    assert key_steps(cluster) == [([1], 1, "receive-only"), ([1], 1, "permissive"), ([1], 1, "enforce")]


def test_reset_aborts_a_key_rotation(cluster):
    cluster.host("cp3").is_silent = True
    id = start_and_wait(cluster, *ROTATION)
    cluster.start("reset", ResetArguments("cp3", force=True))
    assert cluster.operation(id).status == "aborted"


def test_rotation_is_due_after_a_month_if_all_hosts_are_connected(cluster):
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(vip_rotated=cluster.now - rotate_key.ROTATE_AFTER_S + 60)
    assert not rotate_key.rotation_due(coordinator)
    cluster.wait(60)
    assert rotate_key.rotation_due(coordinator)
    cluster.stop_agent("cp2")
    assert not rotate_key.rotation_due(coordinator)
    cluster.start_agent("cp2")
    assert rotate_key.rotation_due(coordinator)
    cluster.runner.begin(*ROTATION)
    assert not rotate_key.rotation_due(coordinator)


def test_scheduler_starts_a_due_rotation(cluster):
    cluster.coordinator.publisher.update_cluster(vip_rotated=cluster.now - rotate_key.ROTATE_AFTER_S)
    cluster.start_controller("scheduler")
    cluster.wait(120)
    assert [state.status for state in cluster.operations if state.kind == "vip-rotate-key"] == ["succeeded"]
    assert record(cluster).vip_send_key == 2


def test_key_ids_wrap_around_and_skip_ids_in_use():
    assert virtualip.free_key_id(()) == 1
    assert virtualip.free_key_id((VipKeyReference(7, "a"),)) == 8
    assert virtualip.free_key_id((VipKeyReference(1, "b"), VipKeyReference(255, "a"))) == 2
