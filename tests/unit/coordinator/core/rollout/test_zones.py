"""Workers go zone by zone, and label selectors choose groups. A worker's name begins with its zone; "x" has none."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
from kubefort.errors import InvalidInput, TimedOut, Unavailable
from kubefort.kubeadm.names import ZONE
from kubefort.model.operations.operation import RestartArguments, RolloutOptions, Split
from kubefort.model.settings.cluster import NodePool, RebootSchedule
from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.engine import node_zones
from kubefort_coordinator.core.operations.upgrade.node_phases import UpgradeNodes
from kubefort_coordinator.features.reboot import schedule
from msgspec.structs import replace

from tests.support.coordinator.simulated_hosts import Fleet

WORKERS = "a1 b1 a2 b2 a3 b3 c1"


def join(fleet: Fleet, names: str, **labels: str) -> None:
    template = fleet.coordinator.records.require_host("w1")
    for name in names.split():
        zone = {} if name.startswith("x") else {ZONE: name[0]}
        fleet.coordinator.records.put_host(replace(template, name=name, joined=True, labels=zone | labels))


def resolved(fleet: Fleet, **options: Any) -> RolloutOptions:
    return rollout.resolve(RolloutOptions(**options), fleet.coordinator)


def outline(fleet: Fleet, options: RolloutOptions) -> str:
    phases = rollout.phases(options, fleet.coordinator, lambda batch: [UpgradeNodes(hosts=batch)])
    return " ".join("+".join(phase.batch) for phase in phases if isinstance(phase, UpgradeNodes))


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
async def test_batches_have_a_part_of_one_zone(fleet: Fleet, workers: str, options: Any, expected: str) -> None:
    join(fleet, workers)
    assert outline(fleet, resolved(fleet, **{"max_unavailable": "100%", **options})) == expected


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [
        (("a2",), ("a1",), "a2 a3 b1+b2 b3 c1 a1"),
        (("b2", "b3"), (), "b2+b3 b1 c1 a1+a2 a3"),
        (("a1", "a2", "a3", "b1"), (), "a1+a2 a3 b1 b2+b3 c1"),
    ],
)
async def test_hosts_that_are_put_off_go_last_and_a_split_keeps_the_rules(
    fleet: Fleet, first: tuple[str, ...], last: tuple[str, ...], expected: str
) -> None:
    join(fleet, WORKERS)
    split = Split(UpgradeNodes(hosts=("a1", "a2")).title, first, last=last)
    assert outline(fleet, resolved(fleet, max_unavailable="100%", splits=(split,))) == expected


async def test_the_small_rest_of_a_zone_does_not_start_the_growth_again(fleet: Fleet) -> None:
    join(fleet, " ".join(f"a{number}" for number in range(9)))
    join(fleet, " ".join(f"b{number}" for number in range(71)))
    split = Split(UpgradeNodes(hosts=("a7", "a8")).title, ("a8",))
    batches = outline(fleet, resolved(fleet, splits=(split,))).split()
    assert [len(batch.split("+")) for batch in batches[:6]] == [1, 2, 4, 1, 1, 8]


async def test_the_journalled_zones_outlast_new_labels_and_follow_removals(fleet: Fleet) -> None:
    join(fleet, WORKERS)
    options = resolved(fleet, max_unavailable="100%")
    fleet.coordinator.publisher.update_host("b1", labels={ZONE: "a"})
    assert outline(fleet, options) == "a1+a2 a3 b1+b2 b3 c1"
    fleet.coordinator.publisher.update_host("a3", joined=False)
    assert outline(fleet, rollout.without_removed(options, fleet.coordinator)) == "a1 a2 b1+b2 b3 c1"


async def test_workers_that_have_joined_since_go_alone(fleet: Fleet) -> None:
    join(fleet, "a1")
    options = resolved(fleet, max_unavailable="100%")
    join(fleet, "b1 c1")
    assert rollout.batches(options, fleet.coordinator, ("b1", "c1", "a1")) == [("a1",), ("b1",), ("c1",)]


async def test_a_repeated_request_attaches_after_a_zone_has_changed(fleet: Fleet) -> None:
    join(fleet, WORKERS)
    first = fleet.runner.begin("restart", RestartArguments("kubelet"))
    fleet.coordinator.publisher.update_host("b1", labels={ZONE: "a"})
    assert fleet.runner.begin("restart", RestartArguments("kubelet")).id == first.id


async def test_the_dry_run_of_a_repeated_request_has_the_zones_that_its_operation_keeps(fleet: Fleet) -> None:
    join(fleet, "x1 x2")
    arguments = RestartArguments("kubelet", max_unavailable="100%")
    first = fleet.runner.begin("restart", arguments)
    fleet.runner.abort(first.id)
    fleet.coordinator.publisher.update_host("x1", labels={ZONE: "a"})
    plan = fleet.runner.begin("restart", arguments, dry_run=True)
    resumed = fleet.runner.begin("restart", arguments)
    assert resumed.id == first.id
    assert [phase.title for phase in plan.phases] == [phase.title for phase in resumed.phases]


class Api:
    """Lists nodes with these zones, unless it has an `outage`."""

    def __init__(self, **zones: str) -> None:
        self.zones = zones
        self.outage: str | None = None

    async def pages(self, kind: str, labels: str) -> AsyncIterator[list[Any]]:
        if self.outage == "refuses":
            raise Unavailable("connection refused")
        if self.outage == "hangs":
            await asyncio.Event().wait()
        yield [{"metadata": {"name": name, "labels": {ZONE: zone}}} for name, zone in self.zones.items()]


@pytest.mark.parametrize("outage", ["refuses", "hangs"])
async def test_the_label_of_a_node_counts_and_is_remembered_while_the_api_is_down(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, outage: str
) -> None:
    join(fleet, "a1 a2 x1")
    api = Api(a2="z" * 100, unknown="s")
    monkeypatch.setattr(fleet.coordinator, "kubernetes", lambda: api)
    monkeypatch.setattr(node_zones, "READ_S", 0.0)
    await node_zones.refresh(fleet.coordinator)
    api.outage = outage
    await node_zones.refresh(fleet.coordinator)
    assert resolved(fleet).zones == {"a": ("a1",), "z" * 63: ("a2",), "": ("x1",)}


async def test_a_server_that_hangs_leaves_time_for_the_next(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    async def request(context: object, server: str, *_: object, timeout: float, **options: object) -> http.Response:
        if server == "https://hangs":
            await asyncio.sleep(timeout)
            raise TimedOut("no answer")
        nodes = {"metadata": {}, "items": [{"metadata": {"name": "x1", "labels": {ZONE: "a"}}}]}
        return http.Response(200, json.dumps(nodes).encode())

    join(fleet, "x1 x2")
    monkeypatch.setattr(http, "request", request)
    monkeypatch.setattr(http, "client_context", mock.Mock())
    api = KubernetesClient(["https://hangs", "https://answers"], b"", b"", b"")
    monkeypatch.setattr(fleet.coordinator, "kubernetes", lambda: api)
    await node_zones.refresh(fleet.coordinator)
    assert resolved(fleet).zones == {"a": ("x1",), "": ("x2",)}


@pytest.mark.parametrize(("max_unavailable", "is_warned"), [("2", True), ("1", False)])
async def test_the_plan_warns_while_the_zones_cannot_be_read(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, max_unavailable: str, is_warned: bool
) -> None:
    async def warns() -> bool:
        await node_zones.refresh(fleet.coordinator)
        plan = fleet.runner.begin("restart", RestartArguments("kubelet", max_unavailable=max_unavailable), dry_run=True)
        return any("zones" in warning for warning in plan.warnings)

    join(fleet, "x1 x2")
    api = Api()
    monkeypatch.setattr(fleet.coordinator, "kubernetes", lambda: api)
    api.outage = "refuses"
    assert await warns() == is_warned
    api.outage = None
    assert not await warns()


async def test_a_rollout_that_begins_again_keeps_its_zones_if_the_coordinator_has_read_none(fleet: Fleet) -> None:
    join(fleet, "x1 x2 x3")
    assert resolved(fleet, zones={"a": ("x1", "x2")}).zones == {"a": ("x1", "x2"), "": ("x3",)}
    fleet.coordinator.memory(node_zones.NodeZones).by_worker = {}
    assert resolved(fleet, zones={"a": ("x1", "x2")}).zones == {}


async def test_a_selector_chooses_a_group_by_the_labels_in_the_records(fleet: Fleet) -> None:
    join(fleet, "a1 b1", disk="ssd")
    join(fleet, "a2 x1")
    fleet.coordinator.memory(node_zones.NodeZones).by_worker = {"x1": "c"}
    groups = ((f"disk=ssd,{ZONE} in (b,c)",), ("!disk",))
    assert resolved(fleet, groups=groups).groups == (("b1",), ("a2", "x1"))
    assert rollout.without_removed(RolloutOptions(groups=groups), fleet.coordinator).groups == groups
    with pytest.raises(InvalidInput):
        resolved(fleet, groups=((f"{ZONE}=c",),))


async def test_the_labels_of_a_pool_count_for_selectors_and_zones(fleet: Fleet) -> None:
    join(fleet, "x1 x2")
    fleet.coordinator.publisher.update_host("x2", pool=NodePool("gpu", labels={ZONE: "a"}))
    options = resolved(fleet, groups=(("kubefort.io/pool=gpu",),))
    assert (options.groups, options.zones) == ((("x2",),), {"": ("x1",), "a": ("x2",)})


@pytest.mark.parametrize(
    ("waiting", "handled", "expected"),
    [(WORKERS, "", "a1 a2"), ("b1 b2 a3 b3", "a1 a2", "a3"), ("b1 c1 b2 b3", "a1 a2 a3", "b1 b2")],
)
async def test_the_reboot_schedule_finishes_one_zone_before_the_next(
    fleet: Fleet, waiting: str, handled: str, expected: str
) -> None:
    join(fleet, WORKERS)
    batch = schedule._next_batch(fleet.coordinator, RebootSchedule(max_unavailable=5), waiting.split(), handled.split())
    assert " ".join(batch.hosts) == expected
