"""Plan the batches of a rollout from its stored progress, and store each change of that."""

from itertools import chain

from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import OPERATION_ID
from kubefort_coordinator.lifecycle.rollout import progress, records
from kubefort_coordinator.lifecycle.rollout.progress import Batch, BatchRules, Progress


class Tracker:
    """The progress of one rollout, for as long as its phases are not planned again. A dry run has none to load.

    `choose`, `postpone` and `grow_from_one_host` change the later batches, so the phases must then be planned again.

    Attributes:
        batches: Those that have begun, and then those that are planned. A position is an index into this list.
    """

    def __init__(
        self, coordinator: Coordinator, rules: BatchRules, *, stage: str, first: Batch, reorders_control_plane: bool
    ) -> None:
        """`first` is the batch with which the rollout begins. A repair keeps the order of the control-plane hosts."""
        self._records = coordinator.records
        self._operation = OPERATION_ID.get()
        self._stage = stage
        self._rules = rules
        self._reorders_control_plane = reorders_control_plane
        stored = records.load_progress(self._records, self._operation, stage) if self._operation else None
        self._stored = stored or Progress()
        if stored is not None:
            self._progress = self._without_removed_hosts(stored)
        elif first:
            self._progress = progress.starting_with(first, rules)
        else:
            self._progress = Progress()

        self.batches = list(self._progress.begun)
        self._next_sizes = [self._progress.next_size] * len(self.batches)
        for planned in progress.next_batches(self._progress, rules):
            self.batches.append(planned.hosts)
            self._next_sizes.append(planned.next_size)

    def _without_removed_hosts(self, stored: Progress) -> Progress:
        def existing(batch: Batch) -> Batch:
            return tuple(name for name in batch if self._records.host(name) is not None)

        done = [existing(batch) for batch in stored.done]
        return replace(stored, done=tuple(batch for batch in done if batch), active=existing(stored.active))

    def substitutes(self, position: int) -> list[str]:
        """Return the later hosts that may go instead of the batch at a position."""
        first_host = self.batches[position][0]
        if not self._rules.is_worker(first_host) and not self._reorders_control_plane:
            return []
        group_of = self._rules.group_of
        later_hosts = chain.from_iterable(self.batches[position + 1 :])
        return [name for name in later_hosts if group_of(name) == group_of(first_host)]

    def substitutes_in_drain(self, host: str) -> list[str]:
        """Return the hosts that could go first if `host` were postponed. There are none if it cannot be."""
        if host not in self._progress.active or host in self._progress.postponed:
            return []
        return self.substitutes(len(self._progress.done))

    def is_done(self, position: int) -> bool:
        return position < len(self._progress.done)

    def begin(self, position: int) -> None:
        """Make the planned batch at a position active, and all earlier ones done. A resume may repeat earlier gates."""
        if not self.is_done(position):
            self._save(self._at(position))

    def choose(self, position: int, hosts: Batch) -> None:
        """Make `hosts` active instead of the planned batch at a position."""
        self._save(progress.with_chosen(self._at(position), hosts, self._rules))

    def postpone(self, host: str) -> Batch:
        """Put off an active host, and return the rest of its batch."""
        self._save(progress.with_postponed(self._progress, host, self._rules))
        return self._progress.active

    def grow_from_one_host(self, position: int, unchanged: Batch) -> None:
        """Go on with one of the `unchanged` hosts of the batch at a position. Its other hosts stay together."""
        self._save(progress.from_one_host(self._at(position), unchanged))

    def _at(self, position: int) -> Progress:
        """Return the progress while the batch at a position is active. After the last one, all are done."""
        done = tuple(self.batches[:position])
        if position == len(self.batches):
            return replace(self._progress, done=done, active=(), put_off=())
        begun = set(chain.from_iterable(self.batches[len(self._progress.done) : position + 1]))
        return replace(
            self._progress,
            done=done,
            active=self.batches[position],
            put_off=tuple(name for name in self._progress.put_off if name not in begun),
            next_size=self._next_sizes[position],
        )

    def _save(self, new: Progress) -> None:
        if self._operation is not None and new != self._stored:
            records.save_progress(self._records, self._operation, self._stage, old=self._stored, new=new)
            self._stored = new
        self._progress = new


class Trackers(dict[str | None, set[Tracker]]):
    """Operation ID → the trackers of the phases that it is running, for a drain. Kept in `coordinator.memory`."""
