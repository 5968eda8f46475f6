"""Plan the power cuts of the soak test. No I/O."""

import itertools
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Cut:
    """After `wait_s` seconds, `hosts` lose power for `off_s` seconds."""

    hosts: tuple[str, ...]
    wait_s: float
    off_s: float


@dataclass(frozen=True)
class LateDisk:
    host: str
    directory: str
    seconds: int


@dataclass(frozen=True)
class Round:
    """Cuts without a recovery in between: each hits a host that the one before has hit."""

    cuts: tuple[Cut, ...]
    late: LateDisk | None

    def __str__(self) -> str:
        cuts = ", then ".join(f"{'+'.join(cut.hosts)} after {cut.wait_s:.0f} s" for cut in self.cuts)
        late = self.late
        return cuts + (f"; {late.directory} of {late.host} is {late.seconds} s late" if late else "")


def plan(disks: Mapping[str, Sequence[str]], cuts: int, rng: random.Random) -> list[Round]:
    """Return rounds with `cuts` cuts in all. `disks` maps each of at least three hosts to its directories on own disks.

    A third each of the cuts hit all hosts, one host and several; the first hits all. A quarter interrupt a recovery. A
    third of the rounds have a late disk, and the directories take turns.
    """
    hosts = list(disks)
    sizes = [(len(hosts), 1, rng.randrange(2, len(hosts)))[number % 3] for number in range(cuts)]
    sizes[1:] = rng.sample(sizes[1:], cuts - 1)
    interrupting = rng.sample(range(1, cuts), (cuts + 1) // 4)
    starts = [number for number in range(cuts) if number not in interrupting]
    directories = sorted({directory for own in disks.values() for directory in own})
    turns = itertools.cycle(rng.sample(directories, len(directories)))
    with_late_disk = rng.sample(starts, (len(starts) + 2) // 3) if directories else []

    def including(host: str, size: int) -> tuple[str, ...]:
        return tuple(sorted([host, *rng.sample([other for other in hosts if other != host], size - 1)]))

    rounds = []
    for start, end in itertools.pairwise([*starts, cuts]):
        host, late = rng.choice(hosts), None
        if start in with_late_disk:
            directory = next(turns)
            host = rng.choice([name for name in hosts if directory in disks[name]])
            late = LateDisk(host, directory, rng.randint(15, 30))
        waits = [rng.uniform(2, 7), *(rng.uniform(2, 12) for _ in range(start + 1, end))]
        planned = zip(sizes[start:end], waits, strict=True)
        rounds.append(Round(tuple(Cut(including(host, size), wait, rng.uniform(0, 3)) for size, wait in planned), late))
    return rounds
