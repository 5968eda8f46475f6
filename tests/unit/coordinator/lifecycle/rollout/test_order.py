"""The coordinator chooses the hosts of a rollout and their order."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    LoadBalancerArguments,
    RenewArguments,
    RestartArguments,
    RotateArguments,
    UpgradeArguments,
)
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.lifecycle.rollout.order import in_journalled_order, rollout_order
from msgspec.structs import replace

from tests.explore.rollouts import (
    closed_window,
)
from tests.support.coordinator.kinds import OPERATION_TYPES

HOSTS = ("cp1", "cp2", "cp3")
HOLDER_LAST = ("cp2", "cp3", "cp1")
SCHEDULER = {"kube-scheduler": ComponentSettings(extra_args={"v": "4"})}


@pytest.fixture
def cluster(simulate):
    return simulate(3, 1)


def move_vip(cluster, host):
    cluster.coordinator.publisher.update_cluster(vip_holder=host)
    cluster.wait()


def test_the_vip_holder_is_the_last_control_plane_host(cluster):
    assert rollout_order(cluster.coordinator, ("w1", *HOSTS, "cp2")) == (*HOLDER_LAST, "w1")
    move_vip(cluster, "cp2")
    assert rollout_order(cluster.coordinator, ("cp3", "cp2", "cp1")) == ("cp3", "cp1", "cp2")


def test_hosts_that_joined_later_go_last():
    assert in_journalled_order(("cp1", "cp4", "cp3"), HOLDER_LAST) == ("cp3", "cp1", "cp4")


@pytest.mark.parametrize(
    ("kind", "arguments", "workers"),
    [
        ("configure", ConfigureArguments(SCHEDULER), ()),
        ("convert", ConvertArguments(("etcd",), "docker"), ()),
        ("convert", ConvertArguments(("kube-proxy",), "docker"), ("w1",)),
        ("convert", ConvertArguments(("etcd",), "docker", hosts=HOSTS), ()),
        ("load-balancer", LoadBalancerArguments("nginx", "haproxy"), ()),
        ("renew", RenewArguments(), ()),
        ("restart", RestartArguments("etcd"), ()),
        ("restart", RestartArguments("kubelet"), ("w1",)),
        ("rotate", RotateArguments(("etcd",)), ()),
        ("upgrade-component", ComponentUpgradeArguments("1.7.27-1", component="containerd"), ("w1",)),
    ],
)
def test_every_rollout_visits_the_vip_holder_last(cluster, kind, arguments, workers):
    phases = OPERATION_TYPES[kind].phases(
        OPERATION_TYPES[kind].admission.resolve(arguments, cluster.coordinator), cluster.coordinator
    )
    assert tuple(dict.fromkeys(phase.host for phase in phases if phase.host)) == (*HOLDER_LAST, *workers)


def test_a_repeated_request_attaches_after_the_vip_has_moved(cluster):
    def hosts(state):
        return [(phase.name, phase.host) for phase in state.phases]

    arguments = RestartArguments("etcd", gate=closed_window())
    first = cluster.start("restart", arguments)
    move_vip(cluster, "cp3")
    assert rollout_order(cluster.coordinator, HOSTS) != HOLDER_LAST
    again = cluster.start("restart", arguments)
    assert (again.id, hosts(again)) == (first.id, hosts(first))


def test_a_host_with_unfinished_settings_is_configured_first(cluster):
    cluster.coordinator.publisher.update_host("cp1", settings=SCHEDULER)
    assert OPERATION_TYPES["configure"].admission.resolve(ConfigureArguments(SCHEDULER), cluster.coordinator).hosts == (
        *HOSTS,
        "w1",
    )


def test_convert_expands_all_to_the_control_plane_components(cluster):
    resolved = OPERATION_TYPES["convert"].admission.resolve(ConvertArguments(("all",), "docker"), cluster.coordinator)
    assert resolved == ConvertArguments(CONTROL_PLANE_COMPONENTS, "docker", hosts=HOLDER_LAST, cluster_wide=True)


def test_convert_to_the_current_run_mode_journals_nothing(cluster):
    cluster.coordinator.publisher.update_host("cp2", run_modes={"etcd": "docker"})
    state = cluster.start("convert", ConvertArguments(("etcd",), "docker", hosts=("cp2",)))
    assert (state.id, state.status, [each.kind for each in cluster.operations]) == ("", "succeeded", ["bootstrap"])
    assert cluster.start("convert", ConvertArguments(("etcd",), "docker")).status == "running"


def test_an_upgrade_expands_patterns_and_skips_unreachable_workers(cluster):
    coordinator, resolve = cluster.coordinator, OPERATION_TYPES["upgrade"].admission.resolve
    for name in ("a-1", "a-2", "b-1", "b-2", "away"):
        coordinator.records.put_host(replace(coordinator.records.require_host("w1"), name=name))
        if name != "away":
            coordinator.sessions.connected(name)
    groups = (("b-2",), ("b-*", "a-2"))
    resolved = resolve(UpgradeArguments("v1.37.0", groups=groups, skip_unreachable=True), coordinator)
    assert resolved.hosts == (*HOLDER_LAST, "w1", "a-1", "a-2", "b-1", "b-2", "away")
    assert (resolved.groups, resolved.skipped) == ((("b-2",), ("b-1", "a-2")), ("away",))
    assert resolve(UpgradeArguments("v1.37.0"), coordinator).skipped == ()
    with pytest.raises(InvalidInput, match="cp1"):
        resolve(UpgradeArguments("v1.37.0", groups=(("cp1",),)), coordinator)
