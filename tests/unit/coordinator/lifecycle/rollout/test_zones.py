"""Workers go zone by zone, and label selectors choose groups. A worker's name begins with its zone; "x" has none."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import ZONE
from kubefort.model.operations.operation import RestartArguments, RolloutOptions
from kubefort.model.settings.cluster import NodePool, RebootSchedule
from kubefort_coordinator.core.engine.phase import OPERATION_ID
from kubefort_coordinator.features.reboot import schedule
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.rollout import node_zones
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes
from msgspec.structs import replace

from tests.explore.api_outages import hang, refuse_connections
from tests.support.coordinator.rollouts import batch_with

WORKERS = "a1 b1 a2 b2 a3 b3 c1"


@pytest.fixture
def cluster(simulate):
    return simulate(1, 0)


def join(cluster, names, **labels):
    """Store the records of workers. No test here needs their machines."""
    records = cluster.coordinator.records
    template = replace(records.require_host("cp1"), role="worker", etcd=None)
    for name in names.split():
        zone = {} if name.startswith("x") else {ZONE: name[0]}
        records.put_host(replace(template, name=name, labels=zone | labels))


def label_nodes(cluster, **zones):
    for name, zone in zones.items():
        cluster.api.add(
            {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {ZONE: zone}}, "spec": {}}
        )


def resolved(cluster, **options):
    return rollout.resolve(RolloutOptions(**options), cluster.coordinator)


def phases_of(cluster, options):
    return rollout.phases(options, cluster.coordinator, lambda batch: [UpgradeNodes(hosts=batch)])


def outline(cluster, options):
    """Return the batches of workers."""
    phases = phases_of(cluster, options)
    batches = ["+".join(phase.hosts) for phase in phases if isinstance(phase, UpgradeNodes)]
    return " ".join(batch for batch in batches if batch != "cp1")


@pytest.mark.parametrize(
    ("workers", "options", "expected"),
    [
        (WORKERS, {}, "a1+a2 a3 b1+b2 b3 c1"),
        (WORKERS, {"max_unavailable": ""}, "a1 a2 a3 b1 b2 b3 c1"),
        (WORKERS, {"groups": (("b1", "a1", "b2"),)}, "b1+b2 a1 a2+a3 b3 c1"),
        (WORKERS, {"hosts": ("a1", "b1", "a2")}, "a1+a2 b1"),
        (WORKERS, {"skipped": ("a3",)}, "a1 a2 b1+b2 b3 c1"),
        ("x1 a1 x2 a2", {}, "x1+x2 a1 a2"),
        ("x1 x2 x3", {}, "x1+x2+x3"),
        ("a1 b1 c1", {}, "a1 b1 c1"),
    ],
)
def test_batches_have_a_part_of_one_zone(cluster, workers, options, expected):
    join(cluster, workers)
    assert outline(cluster, resolved(cluster, **{"max_unavailable": "100%", **options})) == expected


def test_a_postponed_host_goes_after_the_other_zones(cluster):
    join(cluster, WORKERS)
    options = resolved(cluster, max_unavailable="100%")
    with OPERATION_ID.set("upgrade-1"):
        batch = batch_with(phases_of(cluster, options), "a1")
        batch.begin_as_planned()
        batch.tracker.postpone("a1")
        assert outline(cluster, options) == "a2 a3 b1+b2 b3 c1 a1"


def test_a_zone_that_is_passed_over_goes_last(cluster):
    join(cluster, WORKERS)
    options = resolved(cluster, max_unavailable="100%")
    with OPERATION_ID.set("upgrade-1"):
        batch = batch_with(phases_of(cluster, options), "a1")
        batch.tracker.choose(batch.position, ("b2", "b3"))
        assert outline(cluster, options) == "b2+b3 b1 c1 a1+a2 a3"


def test_the_small_rest_of_a_zone_does_not_start_the_growth_again(cluster):
    join(cluster, " ".join(f"a{number}" for number in range(9)))
    join(cluster, " ".join(f"b{number}" for number in range(71)))
    options = resolved(cluster)
    with OPERATION_ID.set("upgrade-1"):
        batch = batch_with(phases_of(cluster, options), "a7")
        batch.tracker.choose(batch.position, ("a8",))
        batches = outline(cluster, options).split()
    assert [len(batch.split("+")) for batch in batches[:6]] == [1, 2, 4, 1, 1, 8]


def test_the_journalled_zones_outlast_new_labels_and_follow_removals(cluster):
    join(cluster, WORKERS)
    options = resolved(cluster, max_unavailable="100%")
    cluster.coordinator.publisher.update_host("b1", labels={ZONE: "a"})
    assert outline(cluster, options) == "a1+a2 a3 b1+b2 b3 c1"
    cluster.coordinator.publisher.update_host("a3", joined=False)
    assert outline(cluster, rollout.without_removed(options, cluster.coordinator)) == "a1 a2 b1+b2 b3 c1"


def test_workers_that_have_joined_since_go_alone(cluster):
    join(cluster, "a1")
    options = resolved(cluster, max_unavailable="100%")
    join(cluster, "b1 c1")
    assert rollout.batches(options, cluster.coordinator, ("b1", "c1", "a1")) == [("a1",), ("b1",), ("c1",)]


def test_a_repeated_request_attaches_after_a_zone_has_changed(cluster):
    join(cluster, WORKERS)
    first = cluster.runner.begin("restart", RestartArguments("kubelet"))
    cluster.coordinator.publisher.update_host("b1", labels={ZONE: "a"})
    assert cluster.runner.begin("restart", RestartArguments("kubelet")).id == first.id


def test_the_dry_run_of_a_repeated_request_has_the_zones_that_its_operation_keeps(cluster):
    join(cluster, "x1 x2")
    arguments = RestartArguments("kubelet", max_unavailable="100%")
    first = cluster.runner.begin("restart", arguments)
    cluster.runner.abort(first.id)
    cluster.coordinator.publisher.update_host("x1", labels={ZONE: "a"})
    plan = cluster.runner.begin("restart", arguments, dry_run=True)
    resumed = cluster.runner.begin("restart", arguments)
    assert resumed.id == first.id
    assert [phase.title for phase in plan.phases] == [phase.title for phase in resumed.phases]


@pytest.mark.parametrize("outage", ["refuses", "hangs"])
def test_the_label_of_a_node_counts_and_is_remembered_while_the_api_is_down(cluster, outage):
    join(cluster, "a1 a2 x1")
    label_nodes(cluster, a2="z" * 100, unknown="s")
    cluster.do(node_zones.refresh(cluster.coordinator))
    if outage == "refuses":
        refuse_connections(cluster)
    else:
        hang(cluster, "cp1")
    began = cluster.now
    cluster.do(node_zones.refresh(cluster.coordinator))
    assert cluster.now - began < node_zones.READ_S + 1
    assert resolved(cluster).zones == {"a": ("a1",), "z" * 63: ("a2",), "": ("x1",)}


def test_a_server_that_hangs_leaves_time_for_the_next(simulate):
    cluster = simulate(3, 2)
    cluster.api.patch("nodes", cluster.node("w1"), {"metadata": {"labels": {ZONE: "a"}}})
    hang(cluster, "cp1")
    began = cluster.now
    cluster.do(node_zones.refresh(cluster.coordinator))
    assert (cluster.now > began, resolved(cluster).zones) == (True, {"a": ("w1",), "": ("w2",)})


@pytest.mark.parametrize(("max_unavailable", "is_warned"), [("2", True), ("1", False)])
def test_the_plan_warns_while_the_zones_cannot_be_read(simulate, max_unavailable, is_warned):
    def warns():
        plan = cluster.start("restart", RestartArguments("kubelet", max_unavailable=max_unavailable), dry_run=True)
        return any("zones" in warning for warning in plan.warnings)

    cluster = simulate(1, 2)
    recover = refuse_connections(cluster)
    assert warns() == is_warned
    recover()
    assert not warns()


def test_a_rollout_that_begins_again_keeps_its_zones_if_the_coordinator_has_read_none(cluster):
    join(cluster, "x1 x2 x3")
    assert resolved(cluster, zones={"a": ("x1", "x2")}).zones == {"a": ("x1", "x2"), "": ("x3",)}
    cluster.coordinator.memory(node_zones.NodeZones).by_worker = {}
    assert resolved(cluster, zones={"a": ("x1", "x2")}).zones == {}


def test_a_selector_chooses_a_group_by_the_labels_in_the_records(cluster):
    join(cluster, "a1 b1", disk="ssd")
    join(cluster, "a2 x1")
    cluster.coordinator.memory(node_zones.NodeZones).by_worker = {"x1": "c"}
    groups = ((f"disk=ssd,{ZONE} in (b,c)",), ("!disk",))
    assert resolved(cluster, groups=groups).groups == (("b1",), ("a2", "x1"))
    assert rollout.without_removed(RolloutOptions(groups=groups), cluster.coordinator).groups == groups
    with pytest.raises(InvalidInput):
        resolved(cluster, groups=((f"{ZONE}=c",),))


def test_the_labels_of_a_pool_count_for_selectors_and_zones(cluster):
    join(cluster, "x1 x2")
    cluster.coordinator.publisher.update_host("x2", pool=NodePool("gpu", labels={ZONE: "a"}))
    options = resolved(cluster, groups=(("kubefort.io/pool=gpu",),))
    assert (options.groups, options.zones) == ((("x2",),), {"": ("x1",), "a": ("x2",)})


@pytest.mark.parametrize(
    ("waiting", "handled", "expected"),
    [(WORKERS, "", "a1 a2"), ("b1 b2 a3 b3", "a1 a2", "a3"), ("b1 c1 b2 b3", "a1 a2 a3", "b1 b2")],
)
def test_the_reboot_schedule_finishes_one_zone_before_the_next(cluster, waiting, handled, expected):
    join(cluster, WORKERS)
    batch = schedule._next_batch(
        cluster.coordinator, RebootSchedule(max_unavailable=5), waiting.split(), handled.split()
    )
    assert " ".join(batch.hosts) == expected
