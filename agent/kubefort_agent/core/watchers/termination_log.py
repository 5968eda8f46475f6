"""Attach the last log lines of exited components to their conditions, because a crash's log is soon gone."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.log import LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.reports.crash_signatures import ALL, RUNTIMES, termination_log
from kubefort.system.paths import ETCD_DATA
from kubefort.system.retry import within

from kubefort_agent.core import runmodes
from kubefort_agent.system import journal, processes
from kubefort_agent.system.runtimes import bolt

LINES = 300
"""Enough lines for a Go panic message and the goroutine dump that follows it."""
ALIVE_S = 20.0
"""A process that has run for this many seconds is not crash-looping."""
FIRST_S = 5.0
RETRY_INTERVAL_S = 10.0
"""Seconds until the log is first read (a deliberate restart is over by then), and between reads."""

READ_TIMEOUT_S = 10.0


class TerminationLogs:
    """Caches termination logs between checks, because a crash-looping component runs intermittently."""

    def __init__(self, root: Path = Path("/"), first: float = FIRST_S) -> None:
        self._root = root
        self._first = first
        self._due: dict[str, float] = {}
        self._logs: dict[str, tuple[str, ...]] = {}
        self._restarts: dict[str, int] = {}
        self._data_version = ""

    async def add(self, spec: NodeSpec, conditions: Iterable[Condition]) -> tuple[Condition, ...]:
        """Return the conditions with each exited component's log. Add containerd's if it has exited with kubelet."""
        found = await asyncio.gather(*(self._one(spec, condition) for condition in conditions))
        if any(each.name == "containerd" for each in found):
            return tuple(found)
        suspected = any(each.name == "kubelet" and each.log for each in found)
        runtime = await self._one(spec, Condition("containerd", not suspected, "not running"))
        return (*found, runtime) if runtime.log else tuple(found)

    async def _one(self, spec: NodeSpec, condition: Condition) -> Condition:
        name = condition.name
        now = time.monotonic()
        if not condition.failed or name not in ALL or self._is_stable(name):
            self._due.pop(name, None)
            self._logs.pop(name, None)
            self._restarts.pop(name, None)
            return condition
        if now >= self._due.setdefault(name, now + self._first):
            self._due[name] = now + RETRY_INTERVAL_S
            with contextlib.suppress(TimeoutError, KubefortError, OSError):  # reading a log must not delay repairs
                self._logs[name] = termination_log(name, await within(READ_TIMEOUT_S, self._tail(spec, name)))
            with contextlib.suppress(TimeoutError, KubefortError, OSError):
                self._restarts[name] = await within(READ_TIMEOUT_S, runmodes.restarts(spec, name, self._root))
            if name == "etcd":
                self._data_version = await self._read_data_version()
        log = self._logs.get(name, ())
        version = self._data_version if name == "etcd" and name in self._logs else ""
        return msgspec.structs.replace(condition, log=log, restarts=self._restarts.get(name), data_version=version)

    async def _read_data_version(self) -> str:
        """Return the cluster version in etcd's database, which says whether the previous etcd can still read it."""
        path = self._root / ETCD_DATA.relative_to("/") / "member/snap/db"
        with contextlib.suppress(TimeoutError, KubefortError, OSError):
            bucket = await within(READ_TIMEOUT_S, asyncio.to_thread(bolt.read_bucket, path, "cluster"))
            return bolt.text(bucket, "clusterVersion")
        return ""

    async def _tail(self, spec: NodeSpec, name: str) -> list[str]:
        """Return the last lines of a component's log, from the current or the previous run."""
        if name in RUNTIMES or run_modes(spec).get(name) == "systemd":
            run = await journal.last_run(f"{name}.service")
            return list(run.lines) if run.failed or name not in RUNTIMES else []
        batches = runmodes.log(spec, LogQuery(name, tail=LINES), self._root)
        return [line.text for batch in [batch async for batch in batches] for line in batch]

    def _is_stable(self, name: str) -> bool:
        with contextlib.suppress(OSError):  # the process has just exited
            pids = processes.named("dockerd" if name == "docker" else name, self._root)
            return any(processes.age(pid, self._root) > ALIVE_S for pid in pids)
        return False
