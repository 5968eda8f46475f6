"""Collect this host's part of a support bundle: only what the tables here list, and without the host's secrets.

`kubefort-agent support` runs the collection. It needs no coordinator, no running agent and no desired state.
"""

import asyncio
import contextlib
import datetime
import functools
import json
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort import __version__
from kubefort.errors import KubefortError, describe
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY, unit_name
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.spec import NodeSpec, decode_stored
from kubefort.model.hosts.support import LOGS, MAX_FILE_BYTES, SupportPart
from kubefort.model.network import bgp
from kubefort.redaction import config_lines, sources
from kubefort.redaction.known import KnownValues
from kubefort.redaction.settings import outline
from kubefort.system import file_status, paths
from kubefort.system.process import run, stream

from kubefort_agent.core import runmodes
from kubefort_agent.features.bgp import bird_socket
from kubefort_agent.system import journal
from kubefort_agent.system.child_process import command_line
from kubefort_agent.system.kubelet import pod_logs
from kubefort_agent.system.log_lines import Log
from kubefort_agent.system.runtimes.containerd_config import locations

MAX_CONCURRENT_STEPS = 4
STEP_TIMEOUT_S = 15.0
_COMMAND_SHARE = 2 / 3
"""The part of STEP_TIMEOUT_S that one command gets, so that the output of the others is kept if it hangs."""
PART_LENGTH = 1 << 15
_MAX_PROBLEM_LENGTH = 1000
_TIMESTAMP_LENGTH = len("2026-01-31T12:00:00.000Z ")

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

_SPEC_FIELDS = ("generation", "stage", "node", "etcd", "artifacts", "upgrade", "balancer", "restarts", "paused_until")


class _FileContent(NamedTuple):
    """The lines of a file in the bundle. `problem` says why they are incomplete, and is None if they are complete."""

    lines: Sequence[str]
    problem: str | None = None


async def collect(root: Path, since: float, tail: int) -> AsyncIterator[SupportPart]:
    """Yield the files as they become ready. Raises OSError if a secret cannot be read, and so cannot be hidden."""
    collector = _HostCollector(root, since, tail)
    steps = collector.steps()
    slots = asyncio.Semaphore(MAX_CONCURRENT_STEPS)

    async def collect_file(name: str) -> tuple[str, _FileContent]:
        try:
            async with slots, asyncio.timeout(STEP_TIMEOUT_S):
                return name, await steps[name]()
        except (KubefortError, OSError, ValueError) as error:
            # A TimeoutError is an OSError without a message.
            problem = collector.redactor.text(str(error)) or f"timed out after {STEP_TIMEOUT_S:.0f} s"
            return name, _FileContent([], problem)

    tasks = [asyncio.ensure_future(collect_file(name)) for name in steps]
    for finished in asyncio.as_completed(tasks):
        name, content = await finished
        text = "".join(f"{line}\n" for line in content.lines)
        for start in range(0, len(text), PART_LENGTH):
            yield SupportPart(name, text[start : start + PART_LENGTH])
        if content.problem:
            yield SupportPart(name, problem=content.problem[:_MAX_PROBLEM_LENGTH])


class _HostCollector:
    """Produces the content of each file in the bundle, with the host's secrets redacted."""

    def __init__(self, root: Path, since: float, tail: int) -> None:
        self._root = root
        self._since = since
        self._tail = tail
        self.redactor = KnownValues(sources.of_host(root), patterns=True)

    def steps(self) -> dict[str, Callable[[], Awaitable[_FileContent]]]:
        """Return the name of each file in the bundle → the function that produces its content."""
        steps: dict[str, Callable[[], Awaitable[_FileContent]]] = {"spec.json": self.spec}
        for name in LOGS:
            steps[f"logs/{name}.log"] = functools.partial(self.log, name)
        for name, path in CONFIG_FILES.items():
            steps[f"config/{name}"] = functools.partial(self.config, path)
        for name in COMMANDS:
            steps[f"facts/{name}.txt"] = functools.partial(self.facts, name)
        steps["health.json"] = self.health
        steps["facts/bgp.txt"] = self.bgp
        steps["facts/plan.txt"] = self.plan
        return steps

    def _path(self, path: Path) -> Path:
        return self._root / path.relative_to("/")

    def _spec(self) -> NodeSpec:
        return decode_stored(self._path(paths.SPEC).read_bytes(), str(paths.SPEC))

    def _redacted_json(self, value: object) -> _FileContent:
        redacted = self.redactor.data(msgspec.to_builtins(value))
        return _FileContent(json.dumps(redacted, indent=1).split("\n"))

    async def spec(self) -> _FileContent:
        spec = self._spec()
        fields = {name: getattr(spec, name) for name in _SPEC_FIELDS}
        fields["controlPlanes"] = spec.control_planes()
        fields["cluster"] = outline(spec.cluster)
        return self._redacted_json(fields)

    async def _run_agent_command(self, command: str) -> str:
        output = await run(*command_line("kubefort_agent.main"), "--root", str(self._root), command, check=False)
        if not output.stdout:
            raise KubefortError(f"`kubefort-agent {command}` failed: {output.stderr.strip()}")
        return output.stdout

    async def health(self) -> _FileContent:
        return self._redacted_json(json.loads(await self._run_agent_command("health")))

    async def plan(self) -> _FileContent:
        output = await self._run_agent_command("plan")
        return _FileContent(self.redactor.lines(output.splitlines()))

    async def bgp(self) -> _FileContent:
        """Ask BIRD, whose replies have no passwords. Its configuration file has them, and is left out."""
        socket_path = self._path(bgp.CONTROL_SOCKET)
        replies = []
        for command in ("show status", "show protocols all", "show bfd sessions"):
            if file_status.exists(socket_path):
                reply = await bird_socket.ask(socket_path, command)
                replies.append(f"$ {command}\n{reply}")
        lines, problem = _lines_within_limit("\n".join(replies))
        return _FileContent(self.redactor.lines(lines), problem)

    async def config(self, path: Path) -> _FileContent:
        if not file_status.is_file(self._path(path)):
            return _FileContent([])
        with self._path(path).open(errors="replace") as file:
            lines, problem = _lines_within_limit(file.read(MAX_FILE_BYTES + 1))
        without_credentials = list(config_lines.redact(lines))
        return _FileContent(self.redactor.lines(without_credentials), problem)

    async def facts(self, name: str) -> _FileContent:
        """Run a group of COMMANDS concurrently. One that fails or hangs says so in the file, and the others remain."""
        outputs = await asyncio.gather(*(self._run_command(command) for command in COMMANDS[name]))
        text = "\n".join(outputs)
        if name == "versions":
            text = f"Kubefort {__version__}\n{text}"
        lines, problem = _lines_within_limit(text)
        return _FileContent(self.redactor.lines(lines), problem)

    async def _run_command(self, command: str) -> str:
        """Return a command, its output and any error as text. The word SOCKET stands for containerd's socket."""
        argv = [locations(self._root).socket if word == "SOCKET" else word for word in command.split()]
        data = bytearray(f"$ {' '.join(argv)}\n".encode())
        try:
            async with asyncio.timeout(STEP_TIMEOUT_S * _COMMAND_SHARE), contextlib.aclosing(stream(*argv)) as chunks:
                async for chunk in chunks:
                    data += chunk
                    if len(data) > MAX_FILE_BYTES:
                        break
        except (KubefortError, TimeoutError) as error:
            data += f"{describe(error)}\n".encode()
        return data.decode(errors="replace")

    async def log(self, name: str) -> _FileContent:
        """Return the end of a log. It is redacted before it gets timestamps, so a secret may span its lines."""
        query = LogQuery(name, tail=self._tail, since=self._since)
        newest_lines: deque[LogLine] = deque()
        size = 0
        problem = None
        async with contextlib.aclosing(self._open_log(name, query)) as batches:
            async for batch in batches:
                newest_lines += batch
                size += sum(len(line.text) + _TIMESTAMP_LENGTH for line in batch)
                while size > MAX_FILE_BYTES:
                    oldest = newest_lines.popleft()
                    size -= len(oldest.text) + _TIMESTAMP_LENGTH
                    problem = "older lines were left out"
        redacted_texts = await asyncio.to_thread(self.redactor.lines, [line.text for line in newest_lines])
        lines = [
            f"{_format_timestamp(line.time)} {text}" for line, text in zip(newest_lines, redacted_texts, strict=True)
        ]
        return _FileContent(lines, problem)

    def _open_log(self, name: str, query: LogQuery) -> Log:
        """Return a component's log according to its run mode, or else from its pod or from the journal."""
        with contextlib.suppress(KubefortError, OSError):
            spec = self._spec()
            if name in run_modes(spec):
                return runmodes.log(spec, query, self._root)
        if name == "kernel":
            return journal.read(journal.KERNEL, query)
        if name in (*CONTROL_PLANE_COMPONENTS, PROXY) and pod_logs.runs(self._root, name):
            return pod_logs.read(name, query, self._root)
        return journal.read(f"{unit_name(name)}.service", query)


def _lines_within_limit(text: str) -> _FileContent:
    """Split a text into lines, which are not redacted yet. Keep only the whole lines within MAX_FILE_BYTES."""
    if len(text) <= MAX_FILE_BYTES:
        return _FileContent(text.splitlines())
    return _FileContent(text[:MAX_FILE_BYTES].splitlines()[:-1], "the end was left out")


def _format_timestamp(time: float) -> str:
    moment = datetime.datetime.fromtimestamp(time, datetime.UTC)
    return moment.isoformat(timespec="milliseconds").removesuffix("+00:00") + "Z"


async def write(root: Path, since: float, tail: int) -> None:
    """Print one SupportPart on each line."""
    async for part in collect(root, since, tail):
        sys.stdout.buffer.write(document.encode(part) + b"\n")
        sys.stdout.buffer.flush()
