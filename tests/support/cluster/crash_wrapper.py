"""Run on a host in a daemon's place: the daemon, which kills itself once before and once after each different step.

`python3 -IBS crash_wrapper.py kubefort-coordinator run` dies around each entry of its journal, `kubefort-agent` around
each resource that it applies. Every death is a line in /run/kubefort/deaths-PROGRAM, so that it happens only once.
`crash_wrapper.py halting kubefort-coordinator run` does not die, but stops between any two phases of an upgrade until
it gets SIGCONT.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HOME = Path("/usr/lib/kubefort")


class Deaths:
    """Steps at which this program died already."""

    blow = signal.SIGKILL

    def __init__(self, program: str) -> None:
        self._file = Path(f"/run/kubefort/deaths-{program}")
        self._known = set(self._file.read_text().splitlines()) if self._file.exists() else set()

    def die_once(self, when: str, step: str) -> None:
        line = f"{when} {step}"
        if line not in self._known and self.counts(when, step):
            self._known.add(line)
            with self._file.open("a") as file:
                file.write(f"{line}\n")
            os.kill(os.getpid(), self.blow)

    def counts(self, when: str, step: str) -> bool:
        return True


class Halts(Deaths):
    """Of a coordinator, whose steps are journal entries: an operation's id and status, and those of its phases."""

    blow = signal.SIGSTOP

    def counts(self, when: str, step: str) -> bool:
        operation, status, *phases = step.split()
        between = status == "running" and "running" not in phases
        return when == "after" and operation.startswith("upgrade-") and between


def around_journal_entries(deaths: Deaths) -> None:
    """An entry is made when it is committed, which may be later than it was written."""
    from kubefort_coordinator.state.records import OperationRecord, Records
    from kubefort_coordinator.state.store.sqlite import SqliteStore

    write, begin = Records.put_operation, SqliteStore.transaction
    written: list[str] = []

    def committed(store: SqliteStore) -> None:
        if store._depth == 0:
            for entry in written:
                deaths.die_once("after", entry)
            written.clear()

    def put_operation(self: Records, record: OperationRecord) -> None:
        state = record.state
        entry = " ".join((state.id, state.status, *(phase.status for phase in state.phases)))
        deaths.die_once("before", entry)
        write(self, record)
        written.append(entry)
        assert isinstance(self.store, SqliteStore)
        committed(self.store)

    @contextlib.contextmanager
    def transaction(self: SqliteStore) -> Iterator[None]:
        with begin(self):
            yield
        committed(self)

    Records.put_operation = put_operation  # type: ignore[method-assign]
    SqliteStore.transaction = transaction  # type: ignore[method-assign]


def around_resources(deaths: Deaths) -> None:
    from kubefort_agent.reconcile import converge

    apply, alone = converge._apply, asyncio.Lock()

    async def apply_mortally(host: Any, resource: Any, gate: Any, doing: Any) -> Any:
        async with alone:  # else a neighbour's death hides that this one was reached
            deaths.die_once("before", resource.key)
            left = await apply(host, resource, gate, doing)
            deaths.die_once("after", resource.key)
        return left

    converge._apply = apply_mortally


def main() -> None:
    del sys.argv[0]
    kind = Halts if sys.argv[0] == "halting" else Deaths
    if kind is Halts:
        del sys.argv[0]
    program = sys.argv[0]
    sys.path[:0] = [str(HOME), str(HOME / "common"), str(HOME / f"cp3{sys.version_info[1]}")]
    if program == "kubefort-agent":
        from kubefort_agent import main as agent

        around_resources(kind(program))
        sys.exit(agent.main())
    from kubefort_coordinator import main as coordinator

    around_journal_entries(kind(program))
    coordinator.main()


if __name__ == "__main__":
    main()
