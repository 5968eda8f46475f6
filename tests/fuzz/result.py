"""Count inputs, and keep one example of each distinct failure."""

import traceback
from collections import Counter
from dataclasses import dataclass, field


@dataclass
class Result:
    """`inputs` and `accepted` count by target. `crashes` and `unauthorised` map a description to an example input."""

    inputs: Counter[str] = field(default_factory=Counter)
    accepted: Counter[str] = field(default_factory=Counter)
    crashes: dict[str, str] = field(default_factory=dict)
    unauthorised: dict[str, str] = field(default_factory=dict)

    def crash(self, target: str, error: BaseException, example: object) -> None:
        """Record an unexpected exception under the last line of Kubefort's code that it passed."""
        frames = traceback.extract_tb(error.__traceback__)
        own = [each for each in frames if "/site-packages/" not in each.filename and "/lib/python" not in each.filename]
        place = f"{own[-1].filename}:{own[-1].lineno}" if own else "unknown"
        self.crashes.setdefault(f"{target}: {type(error).__name__} at {place}", f"{error!s:.200} for {example!r:.600}")

    def add(self, other: Result) -> None:
        self.inputs += other.inputs
        self.accepted += other.accepted
        self.crashes |= other.crashes
        self.unauthorised |= other.unauthorised
