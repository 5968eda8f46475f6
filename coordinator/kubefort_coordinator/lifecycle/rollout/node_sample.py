"""Decide which Nodes a health gate reads, so that the gate between two hosts does not list 5,000 of them."""

from collections.abc import Iterable

NODES_PER_HOST = 100
"""Listing all Nodes may cost this many for each host that has changed. A smaller cluster is therefore always listed."""
LIST_INTERVAL_S = 600.0
MAX_SINGLE_READS = 25


class NodeSample:
    """What has happened since all Nodes were last listed. Kept in memory only, so a new coordinator lists them."""

    def __init__(self) -> None:
        self._listed_at: float | None = None
        self._listed_count = 0
        self._changed_count = 0
        self._batch: set[str] = set()
        self._batch_ended = False
        self._not_ready: set[str] = set()

    def reset(self) -> None:
        """Make the next gate list all Nodes."""
        self._listed_at = None

    def changing(self, name: str) -> None:
        """Note that a rollout has changed a node."""
        if self._batch_ended:
            self._batch = set()
            self._batch_ended = False
        if name not in self._batch:
            self._changed_count += 1
            self._batch.add(name)

    def has_changed(self, names: Iterable[str]) -> bool:
        """Return whether one of these nodes is in the last batch."""
        return not self._batch.isdisjoint(names)

    def to_read(self, suspects: Iterable[str], now: float) -> set[str] | None:
        """Return `suspects`, the last batch and the nodes that were not Ready; None if all Nodes must be listed."""
        names = {*suspects, *self._batch, *self._not_ready}
        is_list_outdated = self._listed_at is None or now - self._listed_at > LIST_INTERVAL_S
        is_list_affordable = max(1, self._changed_count) * NODES_PER_HOST >= self._listed_count
        if is_list_outdated or is_list_affordable or len(names) > MAX_SINGLE_READS:
            return None
        return names

    def listed(self, nodes: int, now: float) -> None:
        """Note that a gate has listed all Nodes, and how many there were."""
        self._listed_at = now
        self._listed_count = nodes
        self._changed_count = 0

    def found(self, not_ready: Iterable[str]) -> None:
        """Note the result of a gate: the nodes that are not Ready. The next changed node begins a new batch."""
        self._not_ready = set(not_ready)
        self._batch_ended = True
