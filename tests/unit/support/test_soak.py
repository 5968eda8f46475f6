"""The soak test's plan, and that each of its counts can fail."""

import collections
import itertools
import json
import random
from dataclasses import replace
from typing import Any

import pytest

from tests.support.cluster.cut_plan import plan
from tests.support.cluster.pod_leaks import Found, on_node
from tests.support.cluster.workloads import not_running
from tests.tools.soak import DISKS, GOALS, Tally


@pytest.mark.parametrize("seed", range(20))
def test_thirty_cuts_include_every_kind(seed: int) -> None:
    rounds = plan(DISKS, 30, random.Random(seed))
    sizes = collections.Counter(len(set(cut.hosts)) for each in rounds for cut in each.cuts)
    assert (sizes[1], sizes[2] + sizes[3], sizes[4]) == (10, 10, 10)
    assert set(rounds[0].cuts[0].hosts) == set(DISKS)
    interrupted = [{*a.hosts} & {*b.hosts} for each in rounds for a, b in itertools.pairwise(each.cuts)]
    assert len(interrupted) == 7
    assert all(interrupted)
    late = [(each.late, each.cuts) for each in rounds if each.late]
    assert collections.Counter(disk.directory for disk, _ in late) == dict.fromkeys(DISKS["cp1"], 2)
    assert all(disk.directory in DISKS[disk.host] and disk.host in cuts[-1].hosts for disk, cuts in late)
    assert rounds == plan(DISKS, 30, random.Random(seed))


@pytest.mark.parametrize("cuts", range(1, 8))
def test_a_short_plan_has_the_cuts_that_were_asked_for(cuts: int) -> None:
    assert sum(len(each.cuts) for each in plan(DISKS, cuts, random.Random(0))) == cuts


def pod(uid: str, metadata: Any = None, **status: Any) -> Any:
    running = {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{"state": {"running": {"startedAt": "1970-01-01T00:01:40Z"}}}],
    }
    named = {"name": uid, "uid": uid, **(metadata or {})}
    return {"kind": "Pod", "metadata": named, "spec": {"nodeName": "w1"}, "status": running | status}


NOW, BEFORE, STATIC, OTHER = (digit * 64 for digit in "abcd")
TASKS = "/run/containerd/io.containerd.runtime.v2.task/k8s.io"
PODS = [
    pod("web", podIPs=[{"ip": "10.244.0.2"}]),
    pod("mirror", {"annotations": {"kubernetes.io/config.mirror": "static"}}),
    pod("ended", phase="Failed", podIPs=[{"ip": "10.244.0.3"}]),
]
CLEAN = Found(
    leases=["10.244.0.2", "last_reserved_ip.0", "lock"],
    sandboxes={BEFORE: "web", NOW: "web", STATIC: "static"},
    tasks={NOW, STATIC},
    mounts={"/var/lib/kubelet/pods/web/volumes/x": "/", f"{TASKS}/{NOW}/rootfs": "/", "/run/netns/cni-1": "net:[1]"},
    namespaces={"net:[1]"},
)


@pytest.mark.parametrize(
    ("change", "kinds"),
    [
        ({}, []),
        ({"leases": ["10.244.0.3", "10.244.0.20", "fd00::2"]}, ["address"] * 3),
        ({"sandboxes": {OTHER: "deleted", BEFORE: "ended"}}, ["sandbox"] * 2),
        ({"tasks": {NOW, BEFORE, STATIC}}, ["sandbox"]),
        ({"mounts": {"/var/lib/kubelet/pods/deleted/volumes/x": "/", f"{TASKS}/{BEFORE}/rootfs": "/"}}, ["mount"] * 2),
        ({"namespaces": set()}, ["mount"]),
    ],
)
def test_what_no_live_pod_uses_is_a_leak(change: dict[str, Any], kinds: list[str]) -> None:
    assert [leak.split()[0] for leak in on_node(replace(CLEAN, **change), PODS)] == kinds


def deployment(**status: int) -> Any:
    complete = {"observedGeneration": 2, "replicas": 2, "updatedReplicas": 2, "readyReplicas": 2}
    metadata = {"name": "rolling", "generation": 2}
    return {"kind": "Deployment", "metadata": metadata, "spec": {"replicas": 2}, "status": complete | status}


@pytest.mark.parametrize(
    ("objects", "powered_on", "count"),
    [
        ([*PODS, deployment()], 100.5, 0),
        ([pod("ready-before-the-cut")], 101, 1),
        ([pod("unready", conditions=[])], 0, 1),
        ([pod("crashing", containerStatuses=[{"state": {"waiting": {}}}]), deployment(readyReplicas=1)], 0, 1),
        ([deployment(updatedReplicas=1)], 0, 1),
        ([deployment(observedGeneration=1)], 0, 1),
    ],
)
def test_a_pod_is_back_when_it_has_started_since_the_power_on(objects: Any, powered_on: float, count: int) -> None:
    assert len(not_running(objects, {"w1": powered_on})) == count


@pytest.mark.parametrize("goal", GOALS)
def test_a_case_or_a_missing_count_fails_the_run(goal: str) -> None:
    others: dict[str, list[str]] = {each: [] for each in GOALS if each != goal}
    for found, count in (({goal: []}, 0), ({goal: ["a", "b"]}, 2), ({}, None)):
        tally = Tally(found=others | found)
        assert (tally.passed, json.loads(tally.report().splitlines()[-1])[goal]) == (count == 0, count)
