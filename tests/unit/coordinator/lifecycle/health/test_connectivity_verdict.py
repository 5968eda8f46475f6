"""Which node is to blame for the connections that fail in a ring."""

import itertools

import pytest
from kubefort.model.hosts.connectivity import ConnectivityAnswer, ConnectivityTarget, Failure
from kubefort_coordinator.lifecycle.health.connectivity.verdict import ConnectivityEvidence, blamed, judge
from kubefort_coordinator.lifecycle.health.diagnosis.causes import CAUSES


def ring(size: int) -> list[tuple[str, str]]:
    return [(str(each), str((each + step) % size)) for each in range(size) for step in (1, 2)]


@pytest.mark.parametrize(("size", "count"), [(3, 1), (5, 1), (5, 2), (12, 2)])
def test_exactly_the_broken_nodes_are_blamed(size: int, count: int) -> None:
    for broken in itertools.combinations(map(str, range(size)), count):
        assert {*blamed([pair for pair in ring(size) if {*pair} & {*broken}])} == {*broken}


def test_between_two_nodes_a_cause_decides() -> None:
    failed = [("a", "b"), ("b", "a")]
    assert ({*blamed(failed)}, {*blamed(failed, ["b"])}) == ({"a", "b"}, {"b"})


@pytest.mark.parametrize(
    ("from_host", "from_peer", "has_host_ports", "kind"),
    [
        (True, True, True, None),
        (True, False, True, "refused"),
        (False, False, True, "failed"),
        (False, False, False, "refused"),
    ],
)
def test_a_host_port_fails_only_if_its_own_host_does_not_reach_it(
    from_host: bool, from_peer: bool, has_host_ports: bool, kind: str | None
) -> None:
    targets, failures = (
        [ConnectivityTarget("host-port", "192.0.2.1", 61000, "a")],
        (Failure("host-port", "a", "no response"),),
    )
    answers = {
        name: ConnectivityAnswer(failures=() if works else failures)
        for name, works in (("a", from_host), ("b", from_peer))
    }
    fault = judge(ConnectivityEvidence({"a": targets, "b": targets}, answers, has_host_ports=has_host_ports))["a"][
        "host-port"
    ]
    assert (fault.kind if fault else None) == kind


def test_no_findings_explain_each_other_away() -> None:
    def depth(reason: str, seen: tuple[str, ...]) -> int:
        assert reason not in seen
        causes = (cause for (symptom, _), kinds in CAUSES.items() if symptom == reason for cause, _ in kinds)
        return 1 + max((depth(cause, (*seen, reason)) for cause in causes), default=0)

    assert max(depth(reason, ()) for reason, _ in CAUSES) > 1
