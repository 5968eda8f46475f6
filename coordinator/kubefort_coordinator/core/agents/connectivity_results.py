"""What the connectivity checks have found on each node. Kept in memory only; see lifecycle.health.connectivity."""

import asyncio
from collections.abc import Collection, Set
from dataclasses import dataclass, field, replace
from typing import Literal

from kubefort.model.hosts.connectivity import Step

from kubefort_coordinator.core.util import mappings
from kubefort_coordinator.core.util.budget import TokenBucket

Kind = Literal["failed", "slow", "refused"]
"""There is evidence of a fault; or time ran out on a busy host; or a policy or a limit did not allow the step."""


@dataclass(frozen=True)
class FailedStep:
    """A step that did not pass. `cause` is what the node's agent has found."""

    step: Step
    kind: Kind
    detail: str
    cause: str = ""


@dataclass(frozen=True)
class NodeCheckResult:
    """One check of one node. `at` is when it began, in monotonic seconds. A step in neither tuple was left out."""

    worked: tuple[Step, ...]
    faults: tuple[FailedStep, ...]
    at: float = 0.0
    boot_id: str = ""

    @property
    def open(self) -> tuple[FailedStep, ...]:
        """The faults that another check may clear."""
        return tuple(fault for fault in self.faults if fault.kind != "refused")

    def broken(self, needed: Collection[Step]) -> FailedStep | None:
        """Return the first open fault in one of these steps."""
        return next((fault for fault in self.open if fault.step in needed), None)


@dataclass
class ConnectivityResults:
    """The last result of each node, and the limits on new checks.

    Attributes:
        not_started: The nodes that did not start their last pod in time. They are the last choice as peers.
        runs: The names of the checks in progress. All other objects in the namespace are leftovers.
        has_leftovers: Whether there may be any such leftovers.
        has_events: Whether checks may have run since their Events were last deleted.
        requests: The checks that `kfctl doctor` may start: six a minute.
        at_once: Bounds the checks that run concurrently.
    """

    by_node: dict[str, NodeCheckResult] = field(default_factory=dict)
    not_started: set[str] = field(default_factory=set)
    runs: set[str] = field(default_factory=set)
    has_leftovers: bool = True
    has_events: bool = True
    requests: TokenBucket = field(default_factory=lambda: TokenBucket(0.1, 10))
    at_once: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(8))

    def put(self, node: str, result: NodeCheckResult) -> None:
        """Keep a result unless a later one is known. A check that was too slow does not clear a failure."""
        previous = self.by_node.get(node)
        if previous is not None and previous.at > result.at:
            return
        was_slow = any(fault.kind == "slow" for fault in result.faults)
        if was_slow and previous is not None and previous.boot_id == result.boot_id:
            result = _with_uncleared_failures(result, previous)
        self.by_node[node] = result

    def keep_only(self, nodes: Set[str]) -> None:
        """Forget the results of all other nodes."""
        mappings.keep_only(nodes, self.by_node)
        self.not_started &= nodes

    def passes(self, node: str, needed: Collection[Step]) -> bool:
        """Return whether the node was checked, and has no open fault in these steps."""
        return node in self.by_node and self.by_node[node].broken(needed) is None


def _with_uncleared_failures(result: NodeCheckResult, previous: NodeCheckResult) -> NodeCheckResult:
    """Return `result` with the previous failures of the steps that it has neither passed nor failed."""
    decided_steps = set(result.worked) | {fault.step for fault in result.faults if fault.kind != "slow"}
    uncleared = [fault for fault in previous.faults if fault.kind == "failed" and fault.step not in decided_steps]
    return replace(result, faults=(*uncleared, *result.faults))
