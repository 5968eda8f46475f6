"""The rules of zones in a rollout: workers go zone by zone, and a batch has only a part of one zone.

A kubelet can set its own zone, so these rules only order hosts and make batches smaller.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby, takewhile

from kubefort.kubeadm import upgrades
from kubefort.model.operations.operation import UNLABELED


class Zones:
    """The zones of a rollout's workers. It is false if there are none, and then it restricts nothing.

    Args:
        workers_by_zone: As in RolloutOptions.zones.
        skipped: Workers that may be down, and so do not count as the part of their zone that stays in service.
    """

    def __init__(self, workers_by_zone: Mapping[str, Sequence[str]], skipped: Collection[str] = ()) -> None:
        self._zone_by_worker: dict[str, str] = {}
        self._sizes: dict[str, int] = {}
        for zone, workers in workers_by_zone.items():
            self._zone_by_worker.update(dict.fromkeys(workers, zone))
            self._sizes[zone] = len(set(workers).difference(skipped))

    def __bool__(self) -> bool:
        return bool(self._zone_by_worker)

    def of(self, host: str) -> str | None:
        """Return the zone of a worker, or UNLABELED. None means unknown, as for a host that has joined since."""
        return self._zone_by_worker.get(host)

    def in_order(self, hosts: Iterable[str]) -> list[str]:
        """Return hosts zone by zone. The zones go in the order of their first hosts."""
        hosts_by_zone: dict[str | None, list[str]] = {}
        for host in hosts:
            hosts_by_zone.setdefault(self.of(host), []).append(host)
        return [host for zone_hosts in hosts_by_zone.values() for host in zone_hosts]

    def consecutive(self, hosts: Iterable[str]) -> list[list[str]]:
        """Cut a list of hosts wherever the zone changes. Hosts that were put off stay apart from their zone."""
        return [list(zone_hosts) for _, zone_hosts in groupby(hosts, self.of)]

    def limit(self, host: str, size: int) -> int:
        """Return how many hosts a batch with this host may have, at most `size`."""
        zone = self.of(host)
        if not self or zone == UNLABELED:
            return size
        if zone is None:  # it may be in any zone
            return 1
        all_but_one = self._sizes[zone] - 1
        return max(1, min(size, all_but_one))

    def batches(self, groups: Iterable[Sequence[str]], first: int, most: int) -> list[tuple[str, ...]]:
        """Split groups of hosts as `upgrades.batches` does, and also where the rules of zones require it."""
        parts = [part for group in groups for part in self.consecutive(group)]
        return upgrades.batches(parts, first, most, self.limit)

    def passed_over(self, hosts: Iterable[str], batch: Collection[str]) -> set[str]:
        """Return the hosts of other zones that were planned before a batch. They have been put off, and go last."""
        if not batch:
            return set()
        zone = self.of(next(iter(batch)))
        earlier_hosts = takewhile(lambda host: host not in batch, hosts)
        return {host for host in earlier_hosts if self.of(host) != zone}

    def size_to_choose(self, planned: int, following: int) -> int:
        """Return how many hosts may go instead of a batch with `planned` hosts, before one with `following` hosts."""
        # Batches at most double, so a smaller one is only the rest of its zone. Another zone need not go as slowly.
        is_rest_of_zone = bool(self) and following > 2 * planned
        return following if is_rest_of_zone else planned

    def grown_size(self, batch_sizes: Sequence[int]) -> int:
        """Return the size of a growing batch after one that was not the planned one. That is last in `batch_sizes`."""
        # The rest of a zone is small whatever the cluster can take, so the growth does not start again from it.
        return 2 * (max(batch_sizes) if self else batch_sizes[-1])


NO_ZONES = Zones({})
