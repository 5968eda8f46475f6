"""Collect this host's part of a support bundle: only what the tables here list, and without the host's secrets.

`kubefort-agent support` runs the collection. It needs no coordinator, no running agent and no desired state.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import json
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import msgspec
from kubefort import __version__
from kubefort.errors import KubefortError, describe
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY, unit_name
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.support import LOGS, MAX_FILE_BYTES, SupportPart
from kubefort.model.network import bgp
from kubefort.redaction import config_lines, sources
from kubefort.redaction.known import KnownValues
from kubefort.redaction.settings import outline
from kubefort.system import paths
from kubefort.system.process import run, stream

from kubefort_agent.core import runmodes
from kubefort_agent.features.bgp import bird_socket
from kubefort_agent.system import journal
from kubefort_agent.system.child_process import command_line
from kubefort_agent.system.kubelet import pod_logs
from kubefort_agent.system.log_lines import Log
from kubefort_agent.system.runtimes.containerd_config import locations

AT_ONCE = 4
STEP_TIMEOUT_S = 15.0
PART_LENGTH = 1 << 15

_UNITS = "kubefort-agent kubefort-coordinator kubefort-vip kubefort-bird kubelet containerd"
_PROPERTIES = (
    "Id,UnitFileState,ActiveState,SubState,Result,ConditionResult,NRestarts,ActiveEnterTimestamp,MemoryCurrent"
)
_CTR = "ctr --address SOCKET --namespace k8s.io"

COMMANDS = {
    # Nothing here prints the arguments or the environment of a process, or the options of a mount.
    "versions": ("uname -a", "cat /etc/os-release", "kubelet --version", "containerd --version", "runc --version"),
    "system": ("uptime", "free -m", "nproc", "timedatectl", "cat /proc/swaps", "stat -f -c %T /sys/fs/cgroup"),
    "addresses": ("ip -details -statistics address", "ip neighbor"),
    "routes": ("ip rule", "ip -6 rule", "ip route show table all"),
    "sockets": ("ss -s", "ss -lntup"),
    "units": (
        f"systemctl show --property={_PROPERTIES} {_UNITS}",
        # `list-units` would print descriptions, and that of a unit from `systemd-run` is its command line.
        "systemctl show --property=Id,LoadState,ActiveState,SubState --all *.service",
    ),
    "disks": ("df -hlT -x overlay", "df -il -x overlay", "lsblk", "findmnt --list --output=TARGET,FSTYPE"),
    "firewall": ("iptables-save", "ip6tables-save", "nft list ruleset"),
    "sysctls": ("sysctl -e net.ipv4.ip_forward net.ipv6.conf.all.forwarding net.bridge net.netfilter", "lsmod"),
    "processes": ("ps -eo pid,ppid,user,stat,pcpu,rss,etime,comm",),
    "runtime": (f"{_CTR} version", f"{_CTR} containers list", f"{_CTR} tasks list", f"{_CTR} images list --quiet"),
    "files": (
        f"ls -lA {paths.CONFIG} {paths.STATE} {paths.IDENTITY} {paths.KUBERNETES} {paths.MANIFESTS} {paths.PKI}",
    ),
}
CONFIG_FILES = {
    "agent.yaml": paths.AGENT_CONFIG,
    "kubelet.yaml": paths.KUBELET / "config.yaml",
    "kubeadm-flags.env": paths.KUBELET / "kubeadm-flags.env",
    "resolv.conf": Path("/etc/resolv.conf"),
    "cni.conflist": Path("/etc/cni/net.d/10-kubefort.conflist"),
    **{f"{name}.yaml": paths.MANIFESTS / f"{name}.yaml" for name in CONTROL_PLANE_COMPONENTS},
}

Content = tuple[list[str], str]
"""The redacted lines of a file, and why it is incomplete."""


async def collect(root: Path, since: float, tail: int) -> AsyncIterator[SupportPart]:
    """Yield the files as they become ready. Raises OSError if a secret cannot be read, and so cannot be hidden."""
    host = _HostCollector(root, since, tail)
    slots = asyncio.Semaphore(AT_ONCE)
    steps: dict[str, Callable[[], Awaitable[Content]]] = {
        "spec.json": host.spec,
        **{f"logs/{name}.log": functools.partial(host.log, name) for name in LOGS},
        **{f"config/{name}": functools.partial(host.config, path) for name, path in CONFIG_FILES.items()},
        **{f"facts/{name}.txt": functools.partial(host.facts, name) for name in COMMANDS},
        "health.json": host.health,
        "facts/bgp.txt": host.bgp,
        "facts/plan.txt": host.plan,
    }

    async def attempt(name: str) -> tuple[str, Content]:
        try:
            async with slots, asyncio.timeout(STEP_TIMEOUT_S):
                return name, await steps[name]()
        except (KubefortError, OSError, ValueError) as error:
            return name, ([], host.known.text(str(error)) or f"timed out after {STEP_TIMEOUT_S:.0f} s")

    for finished in asyncio.as_completed([asyncio.ensure_future(attempt(name)) for name in steps]):
        name, (lines, problem) = await finished
        text = "".join(f"{line}\n" for line in lines)
        for start in range(0, len(text), PART_LENGTH):
            yield SupportPart(name, text[start : start + PART_LENGTH])
        if problem:
            yield SupportPart(name, problem=problem[:1000])


class _HostCollector:
    def __init__(self, root: Path, since: float, tail: int) -> None:
        self._root = root
        self._since = since
        self._tail = tail
        self.known = KnownValues(sources.of_host(root), patterns=True)

    def _path(self, path: Path) -> Path:
        return self._root / path.relative_to("/")

    def _spec(self) -> NodeSpec:
        return document.decode(self._path(paths.SPEC).read_bytes(), NodeSpec, str(paths.SPEC))

    def _json(self, value: object) -> Content:
        return json.dumps(self.known.data(msgspec.to_builtins(value)), indent=1).split("\n"), ""

    async def spec(self) -> Content:
        spec = self._spec()
        names = ("generation", "stage", "node", "etcd", "artifacts", "upgrade", "balancer", "restarts", "paused_until")
        chosen = {name: getattr(spec, name) for name in names}
        return self._json({**chosen, "controlPlanes": spec.control_planes(), "cluster": outline(spec.cluster)})

    async def _agent(self, command: str) -> str:
        output = await run(*command_line("kubefort_agent.main"), "--root", str(self._root), command, check=False)
        if not output.stdout:
            raise KubefortError(f"`kubefort-agent {command}` failed: {output.stderr.strip()}")
        return output.stdout

    async def health(self) -> Content:
        return self._json(json.loads(await self._agent("health")))

    async def plan(self) -> Content:
        return self.known.lines((await self._agent("plan")).splitlines()), ""

    async def bgp(self) -> Content:
        """Ask BIRD, whose replies have no passwords. Its configuration file has them, and is left out."""
        path = self._path(bgp.CONTROL_SOCKET)
        commands = ("show status", "show protocols all", "show bfd sessions")
        replies = [f"$ {command}\n{await bird_socket.ask(path, command)}" for command in commands if path.exists()]
        lines, problem = _whole_lines("\n".join(replies))
        return self.known.lines(lines), problem

    async def config(self, path: Path) -> Content:
        if not self._path(path).is_file():
            return [], ""
        with self._path(path).open(errors="replace") as file:
            lines, problem = _whole_lines(file.read(MAX_FILE_BYTES + 1))
        return self.known.lines(list(config_lines.redact(lines))), problem

    async def facts(self, name: str) -> Content:
        """Run commands side by side. A command that fails or hangs says so in the file, and the others remain."""
        outputs = await asyncio.gather(*map(self._output, COMMANDS[name]))
        lines, problem = _whole_lines((f"Kubefort {__version__}\n" if name == "versions" else "") + "\n".join(outputs))
        return self.known.lines(lines), problem

    async def _output(self, command: str) -> str:
        argv = [locations(self._root).socket if word == "SOCKET" else word for word in command.split()]
        data = bytearray(f"$ {' '.join(argv)}\n".encode())
        try:
            async with asyncio.timeout(STEP_TIMEOUT_S * 2 / 3), contextlib.aclosing(stream(*argv)) as chunks:
                async for chunk in chunks:
                    data += chunk
                    if len(data) > MAX_FILE_BYTES:
                        break
        except (KubefortError, TimeoutError) as error:
            data += f"{describe(error)}\n".encode()
        return data.decode(errors="replace")

    async def log(self, name: str) -> Content:
        """Return the end of a log. It is redacted before it gets timestamps, so a secret may span its lines."""
        kept = deque[LogLine]()
        size = 0
        problem = ""
        async with contextlib.aclosing(self._log(name, LogQuery(name, tail=self._tail, since=self._since))) as batches:
            async for batch in batches:
                kept += batch
                size += sum(len(line.text) + 25 for line in batch)
                while size > MAX_FILE_BYTES:
                    size = size - len(kept.popleft().text) - 25
                    problem = "older lines were left out"
        texts = await asyncio.to_thread(self.known.lines, [line.text for line in kept])
        return [f"{_stamp(line.time)} {text}" for line, text in zip(kept, texts, strict=True)], problem

    def _log(self, name: str, query: LogQuery) -> Log:
        with contextlib.suppress(KubefortError, OSError):
            if name in run_modes(spec := self._spec()):
                return runmodes.log(spec, query, self._root)
        if name == "kernel":
            return journal.read(journal.KERNEL, query)
        if name in (*CONTROL_PLANE_COMPONENTS, PROXY) and pod_logs.runs(self._root, name):
            return pod_logs.read(name, query, self._root)
        return journal.read(f"{unit_name(name)}.service", query)


def _whole_lines(text: str) -> tuple[Sequence[str], str]:
    if len(text) <= MAX_FILE_BYTES:
        return text.splitlines(), ""
    return text[:MAX_FILE_BYTES].splitlines()[:-1], "the end was left out"


def _stamp(time: float) -> str:
    return datetime.datetime.fromtimestamp(time, datetime.UTC).isoformat(timespec="milliseconds")[:23] + "Z"


async def write(root: Path, since: float, tail: int) -> None:
    """Print one SupportPart on each line."""
    async for part in collect(root, since, tail):
        sys.stdout.buffer.write(document.encode(part) + b"\n")
        sys.stdout.buffer.flush()
