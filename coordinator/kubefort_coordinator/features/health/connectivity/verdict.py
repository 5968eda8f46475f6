"""Decide from the agents' answers which steps work on which node. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from kubefort.model.hosts.connectivity import ConnectivityAnswer, ConnectivityTarget, Failure, Step

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, Kind

Pair = tuple[str, str]
"""The node of a pod that connects, and the node that it connects to."""


@dataclass(frozen=True)
class ConnectivityEvidence:
    """What was tried, and what came of it.

    Attributes:
        targets: What each node was asked to reach.
        answers: The last answer of each node that has taken part.
        conclusive: Whether there was enough time for every step, so that only a busy host excuses a failure.
        has_host_ports: Whether the pod network is known to provide them.
    """

    targets: Mapping[str, Sequence[ConnectivityTarget]]
    answers: Mapping[str, ConnectivityAnswer]
    conclusive: bool = True
    has_host_ports: bool = True

    def tried(self, step: Step) -> dict[Pair, Failure | None]:
        """Return the outcome of each connection of a step. One to a node that has not taken part shows nothing."""
        found: dict[Pair, Failure | None] = {}
        for source, answer in self.answers.items():
            failures = {failure.node: failure for failure in answer.failures if failure.step == step}
            for target in self.targets[source]:
                if target.step == step and (not target.node or target.node in self.answers):
                    found[source, target.node] = failures.get(target.node)
        return found


def blamed(failed: Sequence[Pair], with_cause: Sequence[str] = ()) -> dict[str, Pair]:
    """Return the nodes that explain the failed connections, each with one of those.

    The node with the most failures is taken first. Between equals, one that has found a cause is taken, or else all.
    """
    found: dict[str, Pair] = {}
    while failed:
        counts = Counter(node for pair in failed for node in pair)
        scores = {node: (count, node in with_cause) for node, count in counts.items()}
        worst = [node for node in scores if scores[node] == max(scores.values())]
        found |= {
            node: min((pair for pair in failed if node in pair), key=lambda pair: pair[0] != node) for node in worst
        }
        failed = [pair for pair in failed if found.keys().isdisjoint(pair)]
    return found


def judge(evidence: ConnectivityEvidence) -> dict[str, dict[Step, FailedStep | None]]:
    """Return the outcome of each step that was tried on each node: None if it works."""
    found: dict[str, dict[Step, FailedStep | None]] = {node: {} for node in evidence.answers}
    steps: dict[Step, Iterator[tuple[str, FailedStep | None]]] = {
        "pod": _pods(evidence),
        "service": _own(evidence, "service"),
        "dns": _own(evidence, "dns"),
        "host-port": _host_ports(evidence),
    }
    for step, outcomes in steps.items():
        for node, fault in outcomes:
            found[node][step] = fault
    return found


def _fault(evidence: ConnectivityEvidence, node: str, failure: Failure, detail: str = "") -> FailedStep:
    cause = evidence.answers[node].cause
    is_busy = any(each.busy for each in evidence.answers.values())
    kind: Kind = "failed" if failure.dropped or (not is_busy and (evidence.conclusive or cause)) else "slow"
    words = cause.message + (f'; the host suggests: "{cause.hint}"' if cause.hint else "") if cause else ""
    return FailedStep(failure.step, kind, detail + failure.message, words)


def _pods(evidence: ConnectivityEvidence) -> Iterator[tuple[str, FailedStep | None]]:
    tried = evidence.tried("pod")
    failed = {pair: failure for pair, failure in tried.items() if failure}
    guilty = blamed(list(failed), [node for node, answer in evidence.answers.items() if answer.cause])
    yield from ((node, None) for pair in tried if pair not in failed for node in pair if node not in guilty)
    for node, pair in guilty.items():
        yield node, _fault(evidence, node, failed[pair], f"from a pod on {pair[0]} to a pod on {pair[1]}, ")


def _own(evidence: ConnectivityEvidence, step: Step) -> Iterator[tuple[str, FailedStep | None]]:
    for (node, _), failure in evidence.tried(step).items():
        yield node, _fault(evidence, node, failure) if failure else None


def _host_ports(evidence: ConnectivityEvidence) -> Iterator[tuple[str, FailedStep | None]]:
    """If the host itself reaches the port, its rules are in place, and a firewall keeps the other nodes out."""
    tried = evidence.tried("host-port")
    for node in (source for source, target in tried if source == target):
        local = tried[node, node]
        remote = [each for pair, each in tried.items() if pair[1] == node != pair[0]]
        if not (all(remote) if remote else local):
            yield node, None
        elif local and evidence.has_host_ports:
            yield node, _fault(evidence, node, local)
        else:
            why = "the pod network may not provide host ports" if local else "a firewall keeps other nodes out"
            yield node, FailedStep("host-port", "refused", f"{why}: {next(filter(None, (*remote, local))).message}")
