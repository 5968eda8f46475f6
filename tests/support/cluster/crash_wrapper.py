"""Run a daemon on a lab host so that it kills itself once before and once after each distinct step.

`python -IB crash_wrapper.py kubefort-coordinator run` crashes around each journal entry, and `kubefort-agent` around
each resource that it applies. Each crash is recorded in /run/kubefort/crashes-DAEMON so that it happens only once.
`crash_wrapper.py suspend kubefort-coordinator run` instead stops between any two upgrade phases until it gets SIGCONT.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any


class CrashPoints:
    """Kills this process once at each step, and remembers the steps across restarts."""

    signal_number = signal.SIGKILL

    def __init__(self, daemon: str) -> None:
        self._file = Path(f"/run/kubefort/crashes-{daemon}")
        self._known = set(self._file.read_text().splitlines()) if self._file.exists() else set()

    def trigger_once(self, when: str, step: str) -> None:
        line = f"{when} {step}"
        if line not in self._known and self.counts(when, step):
            self._known.add(line)
            with self._file.open("a") as file:
                file.write(f"{line}\n")
            os.kill(os.getpid(), self.signal_number)

    def counts(self, when: str, step: str) -> bool:
        return True


class SuspendPoints(CrashPoints):
    """Suspends the coordinator between upgrade phases. A step is an operation's ID, status and phase statuses."""

    signal_number = signal.SIGSTOP

    def counts(self, when: str, step: str) -> bool:
        operation, status, *phases = step.split()
        between = status == "running" and "running" not in phases
        return when == "after" and operation.startswith("upgrade-") and between


def around_journal_entries(crashes: CrashPoints) -> None:
    """Crash before a journal entry is written and after it is committed, which can be later than the write."""
    from kubefort_coordinator.core.state.records.access import Records
    from kubefort_coordinator.core.state.records.documents import OperationRecord
    from kubefort_coordinator.core.state.store.sqlite import SqliteStore

    write, begin = Records.put_operation, SqliteStore.transaction
    written: list[str] = []

    def committed(store: SqliteStore) -> None:
        if store._depth == 0:
            for entry in written:
                crashes.trigger_once("after", entry)
            written.clear()

    def put_operation(self: Records, record: OperationRecord) -> None:
        state = record.state
        entry = " ".join((state.id, state.status, *(phase.status for phase in state.phases)))
        crashes.trigger_once("before", entry)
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


def around_resources(crashes: CrashPoints) -> None:
    from kubefort_agent.core.reconcile import converge

    apply, lock = converge._apply, asyncio.Lock()

    async def apply_with_crashes(host: Any, resource: Any, *arguments: Any) -> Any:
        async with lock:  # otherwise a crash at a concurrent resource hides that this one was reached
            crashes.trigger_once("before", resource.key)
            pending = await apply(host, resource, *arguments)
            crashes.trigger_once("after", resource.key)
        return pending

    converge._apply = apply_with_crashes  # type: ignore[assignment]


def main() -> None:
    del sys.argv[0]
    kind = SuspendPoints if sys.argv[0] == "suspend" else CrashPoints
    if kind is SuspendPoints:
        del sys.argv[0]
    daemon = sys.argv[0]
    if daemon == "kubefort-agent":
        from kubefort_agent import main as agent

        around_resources(kind(daemon))
        sys.exit(agent.main())
    from kubefort_coordinator import main as coordinator

    around_journal_entries(kind(daemon))
    coordinator.main()


if __name__ == "__main__":
    main()
