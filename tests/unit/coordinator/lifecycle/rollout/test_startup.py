"""Telling a broken host from a slow one, by replaying what each reports."""

from collections.abc import Callable

import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, Facts, NodeStatus, Pending
from kubefort_coordinator.lifecycle.rollout import startup
from kubefort_coordinator.lifecycle.rollout.startup import STALLED_S, StabilityWatch, StartupWatch

Reports = Callable[[int], NodeStatus | None]
BACKOFF = (1, 12, 35, 80, 160, 320)
"""The seconds at which kubelet restarts a container that exits at once."""
NO_ETCD = "command failed: context deadline exceeded"


def status(*conditions: Condition, pending: str = "") -> NodeStatus:
    found = (Pending("image x", pending, "image x"),) if pending else ()
    return NodeStatus(1, not pending, Facts("h", "m", "a"), conditions, found)


def down(name: str, restarts: int | None = None, line: str = "exiting") -> Condition:
    return Condition(name, False, "not running", log=(line,), restarts=restarts)


def pod(name: str, second: int, line: str = "exiting") -> Condition:
    return down(name, sum(each <= second for each in BACKOFF), line)


def verdict(reports: Reports, seconds: int) -> tuple[int, str] | None:
    """Return the first second at which the host counts as failed, and the first word of the reason."""
    watch = StartupWatch()
    found = ((now, watch.observe(reports(now), "the node", now)) for now in range(0, seconds, 10))
    return next(((now, failure.split()[0]) for now, failure in found if failure), None)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        (lambda now: status(pod("kube-apiserver", now), pod("kube-scheduler", now)), (80, "kube-apiserver")),
        (lambda now: status(down("kube-controller-manager"), pod("kube-scheduler", now)), (80, "kube-scheduler")),
        (lambda now: status(down("kubelet", now), down("etcd"), pending=reasons.OUT_OF_SYNC), (70, "kubelet")),
        (lambda now: status(down("kubelet", now) if now % 20 else Condition("kubelet", True)), (90, "kubelet")),
        (lambda now: status(down("kube-apiserver")), (STALLED_S, "kube-apiserver")),
        (lambda now: status(pending=reasons.RECONCILE_FAILED), (STALLED_S, "no")),
        (lambda now: status(down("etcd" if now % 20 else "kubelet")), (STALLED_S + 10, "etcd")),
    ],
)
def test_broken_host_fails(reports: Reports, expected: tuple[int, str]) -> None:
    assert verdict(reports, 900) == expected


def slow(now: int) -> NodeStatus:
    """Start one component every 200 s. The others crash meanwhile, and the old pods' restart counts are high."""
    names = ("kubelet", "etcd", "kube-apiserver", "kube-scheduler")[now // 200 :]
    return status(down(names[0], 7), *(down(name, now) for name in names[1:]))


@pytest.mark.parametrize(
    ("reports", "seconds"),
    [
        (slow, 800),
        (lambda now: status(down("kube-apiserver", 7), pending=reasons.APPLYING), 900),
        (lambda now: status(pod("kube-apiserver", now, NO_ETCD)), 290),
        (lambda now: status(down("kube-apiserver", min(now, 10))), 290),
        (lambda now: status(down("kube-apiserver", min(now, 30))), 290),  # exits three times, then starts slowly
        (lambda now: None if 200 < now < 700 else status(down("etcd")), 900),
    ],
)
def test_slow_host_is_waited_for(reports: Reports, seconds: int) -> None:
    assert verdict(reports, seconds) is None


def test_time_in_which_the_health_is_unknown_does_not_count() -> None:
    slow = status(Condition("etcd", False, "no response", unknown=True), down("kube-apiserver"))
    assert verdict(lambda now: slow, 1000) is None
    assert verdict(lambda now: slow if now < 500 else status(down("etcd")), 1000) == (500 + STALLED_S, "etcd")


def up(process: str) -> NodeStatus:
    return status(Condition("kubelet", True, process=process))


def stable_at(watch: StabilityWatch, reports: Callable[[int], NodeStatus]) -> int | None:
    """Return the first second at which the host counts as healthy."""
    for now in range(60):
        watch.observe(reports(now), now)
        if reports(now).healthy and not watch.unproven(now):
            return now
    return None


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        (lambda now: up("old"), 0),
        (lambda now: up("new"), 5),
        (lambda now: up("first" if now < 3 else "second"), 8),
        (lambda now: status(down("kubelet")) if now == 3 else up("new"), 9),
        (lambda now: up(str(now // 2)), None),
        (lambda now: up(""), 13),  # an agent that identifies no process probes every ten seconds
    ],
)
def test_only_the_same_process_proves_healthy(
    monkeypatch: pytest.MonkeyPatch, reports: Callable[[int], NodeStatus], expected: int | None
) -> None:
    monkeypatch.setattr(startup, "STABLE_S", 5.0)
    assert stable_at(StabilityWatch.before_change(up("old")), reports) == expected


@pytest.mark.parametrize(("has_log", "expected"), [(True, 6), (False, 60)])
def test_component_that_exits_after_each_healthy_moment_fails(
    monkeypatch: pytest.MonkeyPatch, has_log: bool, expected: int
) -> None:
    monkeypatch.setattr(startup, "STABLE_S", 5.0)
    watch = StabilityWatch()
    for now in range(100):
        watch.observe(status(down("kubelet")) if has_log and now % 2 else up(str(now // 2)), now)
        if watch.failure(now):
            break
    assert now == expected
