"""`kfctl hand-back` restarts nothing, keeps one holder of the virtual IP, and finishes after any interruption."""

import json

import pytest
import yaml
from kubefort.errors import Refused
from kubefort.model.hosts.status import Check
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import HandBackArguments, VipRotateKeyArguments
from kubefort.model.settings.cluster import ComponentSettings
from msgspec.structs import replace

from tests.explore import callers
from tests.explore.crashes import Killer

NO_KEEPALIVED = Check("Keepalived", "error", "keepalived is missing")


def steps(cluster):
    return {host.name: host.applied.hand_back and host.applied.hand_back.step for host in cluster.hosts}


def assert_handed_back(cluster):
    assert set(steps(cluster).values()) == {"released"}
    assert {host.applied.stage for host in cluster.hosts} == {"node"}, "no host was reset"
    assert (cluster.coordinator.records.cluster(), cluster.coordinator.records.hosts()) == (None, [])


def record_switches(cluster):
    """Return a list that gets (host, whether it held the address, all hosts' VRRP modes) when keepalived starts."""
    switches = []

    def watch(host):
        def on_apply(spec):
            if spec.is_control_plane and spec.hand_back and not host.applied.hand_back:
                modes = {other.applied.vip_auth for other in cluster.hosts if other.applied.is_control_plane}
                switches.append((host.name, cluster.simulation.vip_holder is host, modes))

        host.on_apply = on_apply

    for host in cluster.hosts:
        watch(host)
    return switches


def start_with_a_late_host(cluster):
    """Start a hand-back in which kubefort-vip on the returned host does not load its new configuration."""
    late = cluster.host("cp2")
    loaded = cluster.coordinator.sessions.status_of("cp2").vip
    late.edit_status = lambda spec, status: replace(status, vip=loaded)
    cluster.start("hand-back", HandBackArguments())
    cluster.wait(60)
    return late


def stop_at_release(cluster):
    """Fail a hand-back while all hosts but w1 are released."""
    cluster.start("hand-back", HandBackArguments())
    cluster.wait_until(lambda: any(steps(cluster).values()))
    cluster.host("w1").is_stuck = True
    assert cluster.finish("hand-back").status == "failed"
    assert steps(cluster) == {"cp1": "released", "cp2": "released", "cp3": "released", "w1": None}


def test_nothing_restarts_and_the_holder_switches_last_when_no_host_signs(simulate):
    cluster = simulate(3, 1, replicated=True, encryption_at_rest=True)
    starts = {host.name: dict(host.starts) for host in cluster.hosts}
    switches = record_switches(cluster)
    result = cluster.kfctl("hand-back --yes")
    assert result.exit_code == 0, result.output
    assert_handed_back(cluster)
    assert {host.name: host.starts for host in cluster.hosts} == starts
    assert [(holds, modes) for _, holds, modes in switches] == [
        (False, {"receive-only"}),
        (False, {"receive-only"}),
        (True, {"receive-only"}),
    ]
    assert {host.applied.store_epoch for host in cluster.hosts} == {0}
    config = yaml.safe_load(
        cluster.api.get("configmaps", "kubeadm-config", "kube-system")["data"]["ClusterConfiguration"]
    )
    assert "encryption-provider-config" in {flag["name"] for flag in config["apiServer"]["extraArgs"]}
    kubelet = yaml.safe_load(cluster.api.get("configmaps", "kubelet-config", "kube-system")["data"]["kubelet"])
    assert "serverTLSBootstrap" not in kubelet
    assert cluster.host("w1").applied.hand_back.kubelet == kubelet


def test_no_host_sends_unsigned_advertisements_while_another_rejects_them(simulate):
    cluster = simulate(3, 1)
    late = start_with_a_late_host(cluster)
    assert {cluster.host(name).applied.vip_auth for name in ("cp1", "cp3")} == {"permissive"}
    late.edit_status = None
    assert cluster.finish("hand-back").status == "succeeded"


def test_the_keys_and_a_new_snapshot_are_kept_and_a_second_run_changes_nothing(cluster):
    directory = cluster.coordinator.directory
    ca_key = (directory / "pki/cluster/ca.key").read_bytes()
    assert cluster.kfctl("hand-back --yes").exit_code == 0
    assert (directory / "retired-1/cluster/ca.key").read_bytes() == ca_key
    assert list((directory / "retired-1/snapshots").glob("before-hand-back*"))
    assert cluster.json("hand-back --yes")["status"] == "unchanged"
    assert [finding.reason for finding in callers.overview(cluster).findings] == ["HandedBack"]


def test_a_dry_run_and_a_declined_question_change_nothing(cluster):
    cluster.writes.clear()
    plan = cluster.json("hand-back --dry-run")
    endings = " ".join(loss["message"] for loss in plan["losses"])
    for replacement in ("kubeadm upgrade", "etcdctl snapshot save", "kubeadm certs renew", "kubefort-pod-routes.sh"):
        assert replacement in endings
    assert cluster.kfctl("hand-back", input="n\n").exit_code == 1
    assert "hand-back" not in {operation.kind for operation in cluster.operations}
    assert (cluster.writes, set(steps(cluster).values())) == ([], {None})


def test_json_output_is_json(cluster):
    result = cluster.kfctl("hand-back --yes -o json")
    assert json.loads(result.stdout.splitlines()[-1])["status"] == "succeeded"


def with_service_addresses(cluster):
    settings = cluster.coordinator.records.require_cluster().cluster
    pool = ServiceLoadBalancer(addresses=("192.0.2.200-192.0.2.210",))
    cluster.do(
        lambda: cluster.coordinator.publisher.update_cluster(cluster=replace(settings, service_load_balancer=pool))
    )


def with_old_agent(cluster):
    cluster.host("w1").version = "0.1.0"
    cluster.start_agent("w1")


def without_keepalived(cluster):
    cluster.host("cp2").preflight = (NO_KEEPALIVED,)


@pytest.mark.parametrize(
    ("prepare", "expected"),
    [
        (with_service_addresses, "serviceLoadBalancer: null"),
        (with_old_agent, "kfctl self-upgrade"),
        (without_keepalived, NO_KEEPALIVED.message),
        (lambda cluster: cluster.stop_agent("w1"), "w1: the agent is not connected"),
        (lambda cluster: cluster.kfctl("node pause w1"), "kfctl node unpause"),
    ],
)
def test_a_blocker_is_named_before_anything_changes(simulate, prepare, expected):
    cluster = simulate(3, 1)
    prepare(cluster)
    cluster.wait(20)
    result = cluster.kfctl("hand-back --yes")
    assert (result.exit_code, expected in result.output) == (1, True), result.output
    assert "hand-back" not in {operation.kind for operation in cluster.operations}


def test_another_run_mode_is_refused_with_its_conversion(simulate):
    cluster = simulate(1, 1, components={"kube-scheduler": ComponentSettings(run_mode="docker")})
    result = cluster.kfctl("hand-back --dry-run")
    assert (result.exit_code, "components.kube-scheduler.runMode: static-pod" in result.output) == (1, True)


def test_an_agent_that_is_rolled_back_meanwhile_is_not_taken_for_released(simulate):
    cluster = simulate(3, 1)
    cluster.start("hand-back", HandBackArguments())
    cluster.wait_until(lambda: any(steps(cluster).values()))
    with_old_agent(cluster)
    assert cluster.finish("hand-back").status == "failed"
    assert cluster.coordinator.records.host("w1") is not None


def test_it_finishes_if_the_coordinator_dies_at_every_step(simulate):
    cluster = simulate(3, 1)
    switches = record_switches(cluster)
    killer = Killer(cluster)
    assert killer.run("hand-back", HandBackArguments()).status == "succeeded"
    assert len(killer.seen) > 16
    assert_handed_back(cluster)
    assert [modes for _, _, modes in switches] == [{"receive-only"}] * 3


def test_a_stopped_hand_back_allows_no_new_vrrp_key_and_resumes(simulate):
    cluster = simulate(3, 1)
    stop_at_release(cluster)
    operation_count = len(cluster.operations)
    cluster.start_controller("scheduler")
    cluster.wait(600)
    with pytest.raises(Refused):
        cluster.start("vip-rotate-key", VipRotateKeyArguments())
    assert cluster.kfctl("restart kubelet --host cp1 --yes").exit_code == 1
    assert len(cluster.operations) == operation_count

    cluster.host("w1").is_stuck = False
    result = cluster.kfctl("hand-back --yes")
    assert result.exit_code == 0, result.output
    assert_handed_back(cluster)
    assert {cluster.host(name).applied.vip_auth for name in ("cp1", "cp2", "cp3")} == {"receive-only"}


def test_a_lost_host_can_be_removed_so_that_the_rest_finishes(simulate):
    cluster = simulate(3, 1)
    stop_at_release(cluster)
    cluster.power_off("w1")
    cluster.wait(60)
    result = cluster.kfctl("node remove w1 --force --no-drain --yes")
    assert result.exit_code == 0, result.output
    result = cluster.kfctl("hand-back --yes")
    assert result.exit_code == 0, result.output
    assert cluster.coordinator.records.cluster() is None


def test_an_early_abort_returns_to_signed_advertisements(simulate):
    cluster = simulate(3, 1)
    late = start_with_a_late_host(cluster)
    cluster.abort("hand-back")
    late.edit_status = None
    assert set(steps(cluster).values()) == {None}
    cluster.start_controller("scheduler")
    cluster.wait_until(lambda: cluster.coordinator.records.require_cluster().vip_auth == "enforce", 600)
