"""Decide from the agents' answers which steps work on which node. No I/O."""

import itertools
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
        """Return each connection of a step with its failure, or None if it worked.

        Connections to a node that has not answered are left out, because they show nothing. The Service and DNS belong
        to no node, so their target is "".
        """
        outcomes: dict[Pair, Failure | None] = {}
        for source, answer in self.answers.items():
            failures = {failure.node: failure for failure in answer.failures if failure.step == step}
            for target in self.targets[source]:
                if target.step == step and (not target.node or target.node in self.answers):
                    outcomes[source, target.node] = failures.get(target.node)
        return outcomes


def blamed(failed: Sequence[Pair], with_cause: Sequence[str] = ()) -> dict[str, Pair]:
    """Return the nodes that explain the `failed` connections, each with one of those as an example.

    The node that is in the most failed connections is blamed first, and so on until all are explained. Among equals,
    the nodes `with_cause`, whose agent has found a cause, are blamed, or else all of them.
    """
    example_by_node: dict[str, Pair] = {}
    unexplained = list(failed)
    while unexplained:
        failure_counts = Counter(itertools.chain.from_iterable(unexplained))
        most = max(failure_counts.values())
        worst = [node for node, count in failure_counts.items() if count == most]
        worst_with_cause = [node for node in worst if node in with_cause]
        for node in worst_with_cause or worst:
            outgoing = [(source, target) for source, target in unexplained if source == node]
            incoming = [(source, target) for source, target in unexplained if target == node]
            example_by_node[node] = outgoing[0] if outgoing else incoming[0]
        # A connection is explained once either of its two nodes is blamed.
        unexplained = [pair for pair in unexplained if example_by_node.keys().isdisjoint(pair)]
    return example_by_node


def judge(evidence: ConnectivityEvidence) -> dict[str, dict[Step, FailedStep | None]]:
    """Return the outcome of each step that was tried on each node: None if it works."""
    by_node: dict[str, dict[Step, FailedStep | None]] = {node: {} for node in evidence.answers}
    steps: dict[Step, Iterator[tuple[str, FailedStep | None]]] = {
        "pod": _judge_pod_traffic(evidence),
        "service": _judge_by_source(evidence, "service"),
        "dns": _judge_by_source(evidence, "dns"),
        "host-port": _judge_host_ports(evidence),
    }
    for step, outcomes in steps.items():
        for node, fault in outcomes:
            by_node[node][step] = fault
    return by_node


def _fault(evidence: ConnectivityEvidence, node: str, failure: Failure, prefix: str = "") -> FailedStep:
    """Turn an agent's failure into a fault of `node`. It is only "slow" if load or a short timeout may explain it."""
    cause = evidence.answers[node].cause
    is_any_busy = any(answer.busy for answer in evidence.answers.values())
    may_need_more_time = not evidence.conclusive and not cause
    # `dropped` marks a failure that no slow process can explain.
    may_be_slowness = (is_any_busy or may_need_more_time) and not failure.dropped
    kind: Kind = "slow" if may_be_slowness else "failed"
    cause_text = ""
    if cause:
        cause_text = cause.message
        if cause.hint:
            cause_text += f'; the host suggests: "{cause.hint}"'
    return FailedStep(failure.step, kind, prefix + failure.message, cause_text)


def _judge_pod_traffic(evidence: ConnectivityEvidence) -> Iterator[tuple[str, FailedStep | None]]:
    """Yield a fault for each node that is to blame, and None for each other node with a connection that works."""
    tried = evidence.tried("pod")
    failed = {pair: failure for pair, failure in tried.items() if failure}
    with_cause = [node for node, answer in evidence.answers.items() if answer.cause]
    blamed_nodes = blamed(list(failed), with_cause)
    for pair in tried:
        if pair not in failed:
            yield from ((node, None) for node in pair if node not in blamed_nodes)
    for node, (source, target) in blamed_nodes.items():
        yield node, _fault(evidence, node, failed[source, target], f"from a pod on {source} to a pod on {target}, ")


def _judge_by_source(evidence: ConnectivityEvidence, step: Step) -> Iterator[tuple[str, FailedStep | None]]:
    """Yield the outcomes of a step in which only the node that connects can be at fault."""
    for (node, _), failure in evidence.tried(step).items():
        yield node, _fault(evidence, node, failure) if failure else None


def _judge_host_ports(evidence: ConnectivityEvidence) -> Iterator[tuple[str, FailedStep | None]]:
    """Yield the outcome of each node that has tried its own host port. Other nodes may have tried it too.

    None means that the port works. A port that does not is the node's fault only if the node cannot reach it
    either, and the pod network is known to provide host ports. Otherwise the step counts as "refused".
    """
    tried = evidence.tried("host-port")
    for (node, target), local_failure in tried.items():
        if target != node:
            continue
        from_others = [failure for (source, owner), failure in tried.items() if owner == node and source != node]
        # The port works if any other node reaches it. If none has tried, the host's own attempt decides.
        if not from_others:
            failure = local_failure
        elif all(from_others):  # every attempt has failed: one that has worked is None
            failure = from_others[0]
        else:
            failure = None

        if failure is None:
            yield node, None
        elif local_failure is None:
            # The host itself reaches the port, so its rules are in place.
            yield node, FailedStep("host-port", "refused", f"a firewall keeps other nodes out: {failure.message}")
        elif evidence.has_host_ports:
            yield node, _fault(evidence, node, local_failure)
        else:
            detail = f"the pod network may not provide host ports: {failure.message}"
            yield node, FailedStep("host-port", "refused", detail)
