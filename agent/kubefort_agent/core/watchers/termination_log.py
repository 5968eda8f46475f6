"""Attach the last log lines of exited components to their conditions, because a crash's log is soon gone."""

import asyncio
import contextlib
import math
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
from kubefort.system import startup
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

    def __init__(self, root: Path = Path("/"), first_read_after_s: float = FIRST_S) -> None:
        self._root = root
        self._first_read_after_s = first_read_after_s
        self._next_read_at: dict[str, float] = {}
        self._logs: dict[str, tuple[str, ...]] = {}
        self._restarts: dict[str, int] = {}
        self._exited_in_generation: dict[str, int] = {}
        self._etcd_data_version = ""

    async def add(self, spec: NodeSpec, conditions: Iterable[Condition]) -> tuple[Condition, ...]:
        """Return the conditions with each exited component's log. Add containerd's if it has exited with kubelet."""
        results = tuple(await asyncio.gather(*(self._with_log(spec, condition) for condition in conditions)))
        if any(condition.name == "containerd" for condition in results):
            return results
        # containerd has no probe here, but the kubelet exits without it. So read its log if the kubelet has exited.
        has_kubelet_exited = any(condition.name == "kubelet" and condition.log for condition in results)
        suspect = Condition("containerd", ok=not has_kubelet_exited, message="not running")
        containerd = await self._with_log(spec, suspect)
        return (*results, containerd) if containerd.log else results

    async def _with_log(self, spec: NodeSpec, condition: Condition) -> Condition:
        """Return the condition with the component's log and restart count if it has exited, and otherwise unchanged."""
        name = condition.name
        now = time.monotonic()
        # The search for a process is costly, and changes nothing while the first read is not due.
        awaits_first_read = name not in self._logs and now < self._next_read_at.get(name, -math.inf)
        has_exited = (
            condition.failed and name in ALL and (awaits_first_read or not self._has_long_running_process(name))
        )
        if not has_exited:
            if self._may_exit_again(spec, condition):
                return condition
            self._exited_in_generation.pop(name, None)
            self._next_read_at.pop(name, None)
            self._logs.pop(name, None)
            self._restarts.pop(name, None)
            return condition

        self._exited_in_generation[name] = spec.generation
        read_at = self._next_read_at.setdefault(name, now + self._first_read_after_s)
        if now >= read_at:
            self._next_read_at[name] = now + RETRY_INTERVAL_S
            await self._refresh(spec, name)
        has_etcd_log = name == "etcd" and name in self._logs
        return msgspec.structs.replace(
            condition,
            log=self._logs.get(name, ()),
            restarts=self._restarts.get(name),
            data_version=self._etcd_data_version if has_etcd_log else "",
        )

    def _may_exit_again(self, spec: NodeSpec, condition: Condition) -> bool:
        """Return whether a component that has exited with this spec is healthy, but with a process that is still new.

        If such a moment restarted the delay of the first read, the log of a fast crash loop would never be read.
        """
        has_exited_before = self._exited_in_generation.get(condition.name) == spec.generation
        return has_exited_before and bool(condition.process) and not self._has_long_running_process(condition.name)

    async def _refresh(self, spec: NodeSpec, name: str) -> None:
        """Read a component's log and restart count again. Errors are ignored, because this must not delay repairs."""
        with contextlib.suppress(TimeoutError, KubefortError, OSError):
            lines = await within(READ_TIMEOUT_S, self._read_last_lines(spec, name))
            self._logs[name] = termination_log(name, lines)
        with contextlib.suppress(TimeoutError, KubefortError, OSError):
            self._restarts[name] = await within(READ_TIMEOUT_S, runmodes.restarts(spec, name, self._root))
        if name == "etcd":
            self._etcd_data_version = await self._read_data_version()

    async def _read_data_version(self) -> str:
        """Return the cluster version in etcd's database, which says whether the previous etcd can still read it."""
        path = self._root / ETCD_DATA.relative_to("/") / "member/snap/db"
        with contextlib.suppress(TimeoutError, KubefortError, OSError):
            bucket = await within(READ_TIMEOUT_S, asyncio.to_thread(bolt.read_bucket, path, "cluster"))
            return bolt.text(bucket, "clusterVersion")
        return ""

    async def _read_last_lines(self, spec: NodeSpec, name: str) -> list[str]:
        """Return the last lines of a component's log, from the current or the previous run in this boot."""
        if name in RUNTIMES or run_modes(spec).get(name) == "systemd":
            last_run = await journal.last_run(f"{name}.service")
            if name in RUNTIMES and not last_run.failed:  # it did not crash
                return []
            return list(last_run.lines)
        lines: list[str] = []
        booted_at = max(0.0, time.time() - startup.age_s(self._root))  # older lines would read like the cause
        async for batch in runmodes.log(spec, LogQuery(name, tail=LINES, since=booted_at), self._root):
            lines += [line.text for line in batch]
        return lines

    def _has_long_running_process(self, name: str) -> bool:
        with contextlib.suppress(OSError):  # the process has just exited
            pids = processes.named("dockerd" if name == "docker" else name, self._root)
            return any(processes.age(pid, self._root) > ALIVE_S for pid in pids)
        return False
