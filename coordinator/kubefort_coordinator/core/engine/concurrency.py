"""Decide what happens to a new operation while another runs. docs/reference/operation-concurrency.md has the table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, Protocol, cast, get_args

Interruption = Literal["concurrent", "queue", "refuse", "interrupt"]
"""concurrent: both run (steps that must not overlap set Phase.exclusive); queue: the new operation waits; refuse: the
new operation does not start; interrupt: the running operation is aborted."""

TABLE = """\
| running / new | bootstrap | join | reset | upgrade | rolling | vip | drain | cordon | label | snapshot | restore | power |
|---|---|---|---|---|---|---|---|---|---|---|---|---|
| bootstrap | refuse | queue | refuse | refuse | refuse | refuse | queue | queue | queue | concurrent | refuse | concurrent |
| join | refuse, concurrent | queue, concurrent | interrupt, concurrent | refuse | refuse | concurrent | queue, concurrent | queue, concurrent | queue, concurrent | concurrent | interrupt | concurrent |
| reset | refuse | queue | interrupt, queue | refuse | refuse | queue | refuse, concurrent | refuse, concurrent | refuse, concurrent | concurrent | interrupt | concurrent |
| upgrade | refuse | queue | refuse | refuse | refuse | refuse | refuse | refuse | concurrent | concurrent | interrupt | concurrent |
| rolling | refuse | queue | refuse | refuse | refuse | refuse | concurrent | concurrent | concurrent | concurrent | interrupt | concurrent |
| vip | refuse | concurrent | interrupt | queue | queue | queue | concurrent | concurrent | concurrent | concurrent | interrupt | concurrent |
| drain | refuse | queue, concurrent | interrupt, concurrent | refuse | concurrent | concurrent | interrupt, concurrent | interrupt, concurrent | concurrent | concurrent | interrupt | concurrent |
| cordon | queue | queue, concurrent | queue, concurrent | queue | concurrent | concurrent | queue, concurrent | queue, concurrent | concurrent | concurrent | interrupt | concurrent |
| label | queue | queue, concurrent | queue, concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | queue, concurrent | concurrent | interrupt | concurrent |
| snapshot | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent |
| restore | refuse | queue | queue | refuse | refuse | queue | queue | queue | queue | concurrent | refuse | concurrent |
| power | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | concurrent | refuse, concurrent |
"""  # noqa: E501
"""If a cell has two values, the first applies if both operations affect the same host, and the second otherwise."""


class Policy(Protocol):
    """Decide what happens to a new operation of kind `new` while one of kind `running` runs."""

    def __call__(self, running: str, new: str, *, same_host: bool) -> Interruption: ...


def _read(table: str) -> Mapping[tuple[str, str], tuple[Interruption, Interruption]]:
    """Parse the table into (running, new) → (result on the same host, result on different hosts)."""
    heading, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    found = {}
    for running, *cells in lines:
        for new, cell in zip(heading[1:], cells, strict=True):
            words = [cast(Interruption, word) for word in cell.split(", ")]
            if not {*words} <= {*get_args(Interruption)}:
                raise AssertionError(f"{running}, {new}: {cell}")
            found[running, new] = (words[0], words[-1])
    return found


INTERRUPTIONS = _read(TABLE)
