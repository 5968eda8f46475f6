"""Print progress while steps run, and a table of their durations at the end."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


class Steps:
    """An ordered list of steps with their durations, and of other measurements."""

    def __init__(self) -> None:
        self.rows: list[tuple[str, str]] = []

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Print the step's title, and record its duration and whether it failed."""
        print(f"==> {title}", file=sys.stderr, flush=True)
        start = time.monotonic()
        try:
            yield
        except BaseException:
            self.figure(title, f"failed after {time.monotonic() - start:.1f} s")
            raise
        self.figure(title, f"{time.monotonic() - start:.1f} s")

    def figure(self, what: str, value: str) -> None:
        """Record a measurement."""
        self.rows.append((what, value))

    def table(self) -> str:
        """Return all rows as an aligned table."""
        width = max((len(title) for title, _ in self.rows), default=0)
        return "\n".join(f"{title:<{width}}  {value:>12}" for title, value in self.rows)
