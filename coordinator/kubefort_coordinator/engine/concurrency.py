"""Decide what happens to a new operation while another runs. docs/reference/operation-concurrency.md has the table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, Protocol, cast, get_args

Interruption = Literal["beside", "queue", "refuse", "interrupt"]
"""beside: both run (what must not overlap says so itself, Phase.alone); queue: the new one waits; refuse: it does not
begin; interrupt: the running one is aborted."""

TABLE = """\
| runs \\\\ new | bootstrap | join | reset | upgrade | rolling | vip | drain | cordon | mark | snapshot | restore |
|---|---|---|---|---|---|---|---|---|---|---|---|
| bootstrap | refuse | queue | refuse | refuse | refuse | refuse | queue | queue | queue | beside | refuse |
| join | refuse, beside | queue, beside | interrupt, beside | refuse | refuse | beside | queue, beside | queue, beside | queue, beside | beside | interrupt |
| reset | refuse | queue | interrupt, queue | refuse | refuse | queue | refuse, beside | refuse, beside | refuse, beside | beside | interrupt |
| upgrade | refuse | queue | refuse | refuse | refuse | refuse | refuse | refuse | beside | beside | interrupt |
| rolling | refuse | queue | refuse | refuse | refuse | refuse | beside | beside | beside | beside | interrupt |
| vip | refuse | beside | interrupt | queue | queue | queue | beside | beside | beside | beside | interrupt |
| drain | refuse | queue, beside | interrupt, beside | refuse | beside | beside | interrupt, beside | interrupt, beside | beside | beside | interrupt |
| cordon | queue | queue, beside | queue, beside | queue | beside | beside | queue, beside | queue, beside | beside | beside | interrupt |
| mark | queue | queue, beside | queue, beside | beside | beside | beside | beside | beside | queue, beside | beside | interrupt |
| snapshot | beside | beside | beside | beside | beside | beside | beside | beside | beside | beside | beside |
| restore | refuse | queue | queue | refuse | refuse | queue | queue | queue | queue | beside | refuse |
"""  # noqa: E501
"""Two words: where both are about the same host, and where they are not."""


class Policy(Protocol):
    """Decide what happens to a new operation of kind `new` while one of kind `running` runs."""

    def __call__(self, running: str, new: str, *, same_host: bool) -> Interruption: ...


def _read(table: str) -> Mapping[tuple[str, str], tuple[Interruption, Interruption]]:
    """(running, new) → what becomes of the new one on the same host, and on others."""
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
