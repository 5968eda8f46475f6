"""Which hosts are drained next, and which of them together."""

import pytest
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings
from kubefort_coordinator.lifecycle.rollout.rules import batches
from kubefort_coordinator.lifecycle.rollout.rules.placement import Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView
from kubefort_coordinator.lifecycle.rollout.rules.zones import Zones

from tests.support.coordinator.views import on_local_volumes, pods, view

APART: Object = {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{}]}}}
CLAIM = ("data",)
OSD = {"app": "osd"}


@pytest.mark.parametrize(
    ("running", "budgets", "is_fixed", "expected"),
    [
        (pods("web", "abc"), {}, False, "abc"),
        (pods("db", "abd", claims=CLAIM), {}, False, "ac"),
        (pods("db", "abd", claims=CLAIM), {}, True, "ac"),
        (pods("db", "abde", claims=CLAIM), {}, True, "ac"),  # two of four are no majority
        (pods("db", "abdef", claims=CLAIM), {}, True, "abc"),
        (pods("db", "abd", spec=APART), {}, True, "ac"),
        (
            pods("one", "a", labels=OSD, claims=CLAIM) + pods("two", "b", labels=OSD, claims=CLAIM),
            {"osd": 1},
            True,
            "ac",
        ),
        (pods("big", "abc", cpu="3") + pods("rest", "de", cpu="2"), {}, False, "a"),
        (pods("one", "a", cpu="3") + pods("two", "b", cpu="3") + pods("rest", "def", cpu="2"), {}, True, "abc"),
        (pods("gpu", "b", spec={"nodeSelector": {"name": "b"}}), {}, False, "abc"),
        (pods("web", "af"), {"web": 0}, False, "bcd"),
        (pods("web", "abcdef"), {"web": 0}, False, "abc"),
        (pods("web", "abe"), {"web": 1}, False, "acd"),
    ],
)
def test_hosts_of_a_batch(running: list[PodView], budgets: dict[str, int], is_fixed: bool, expected: str) -> None:
    hosts = "abc" if is_fixed or not budgets else "abcdef"
    placement = Placement(view(running, budgets=budgets))
    assert "".join(batches.choose(placement, hosts, 3, DrainSettings(), is_size_fixed=is_fixed)) == expected


@pytest.mark.parametrize("is_fixed", [False, True])
@pytest.mark.parametrize(
    ("hosts", "size", "settings", "expected"),
    [
        ("acd", 1, DrainSettings(), "c"),
        ("acd", 2, DrainSettings(), "cd"),
        ("ac", 2, DrainSettings(), "c"),
        ("a", 1, DrainSettings(), "a"),
        ("acd", 1, DrainSettings(ignored_workloads=("shop/db",)), "a"),
        ("acd", 1, DrainSettings(downtime=("StatefulSet shop/db",), answered=True), "c"),
        ("acd", 1, DrainSettings(downtime=("StatefulSet shop/db",)), "c"),
    ],
)
def test_a_host_with_a_last_ready_pod_goes_last(
    hosts: str, size: int, settings: DrainSettings, expected: str, is_fixed: bool
) -> None:
    placement = Placement(view(pods("db", "a") + pods("db", "b", is_ready=False)))
    assert "".join(batches.choose(placement, hosts, size, settings, is_size_fixed=is_fixed)) == expected


def test_only_pods_without_another_node_are_unmovable_and_asking_changes_nothing() -> None:
    placement = Placement(view(on_local_volumes(pods("db", "ab")) + pods("web", "a", cpu="3"), nodes="ab"))
    for _ in range(2):
        assert [pod.name for pod in batches.unmovable(placement, ["a"])] == ["db-0"]
    assert placement.cordoned == set()


@pytest.mark.parametrize(
    ("running", "budgets", "hosts", "expected"),
    [
        ([], {}, "abcdef", "ab"),
        ([], {}, "cdef", "c"),
        ([], {}, "cdefa", "c"),
        (pods("db", "c") + pods("db", "b", is_ready=False), {}, "cdef", "de"),
        (pods("web", "ac"), {"web": 0}, "cdef", "de"),
        (pods("web", "cd"), {"web": 0}, "cd", "c"),
    ],
)
def test_a_batch_has_a_part_of_the_first_zone_that_need_not_wait(
    running: list[PodView], budgets: dict[str, int], hosts: str, expected: str
) -> None:
    placement = Placement(view(running, budgets=budgets))
    zones = Zones({"one": "abc", "two": "def"})
    assert "".join(batches.choose(placement, hosts, 6, DrainSettings(), is_size_fixed=False, zones=zones)) == expected
