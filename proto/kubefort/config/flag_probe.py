"""Try the operator's flags, feature gates and configuration files on the binaries of a bundle.

Every component parses its flags, and the control plane also checks its feature gates, before --version makes it exit.
It opens no port and no data. Only exit codes count, and a binary that cannot run here says nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.config import file_probe
from kubefort.config.file_probe import SCHEDULER, TIMEOUT_S
from kubefort.kubeadm import proxy
from kubefort.kubeadm.flags import LOOPBACKS, items, on_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.model.settings.cluster import Cluster, HostKubelet, arguments
from kubefort.system.process import CommandFailed, run

_GATES = "feature-gates"


@dataclass(frozen=True)
class FlagProbe:
    """The flags, feature gates (as "Name=true") and configuration (JSON) of a component, and the binary to ask."""

    component: str
    binary: str
    flags: tuple[str, ...] = ()
    gates: tuple[str, ...] = ()
    config: str = ""


@dataclass
class FlagProbeResult:
    """The feature gates that no longer exist, and component → what else makes it exit. Values are left out."""

    removed_gates: set[str] = field(default_factory=set)
    rejected: dict[str, list[str]] = field(default_factory=dict)


def probes(
    cluster: Cluster, stored: Callable[[str], bytes], kubelets: Iterable[HostKubelet] = ()
) -> tuple[FlagProbe, ...]:
    """Return what there is to try. Of the hosts' own `kubelets`, only the gates count: hosts try their flags.

    `stored` returns the content of a file that the operator has provided.
    """
    found = dict.fromkeys(_every_probe(cluster, stored, kubelets))
    return tuple(each for each in found if each.flags or each.gates or each.config)


def _every_probe(
    cluster: Cluster, stored: Callable[[str], bytes], kubelets: Iterable[HostKubelet]
) -> Iterator[FlagProbe]:
    for name in (*CONTROL_PLANE_COMPONENTS, "kubelet", PROXY):
        if name == "etcd" and cluster.external_etcd:
            continue
        given = on_host(cluster.component(name), LOOPBACKS[0]).extra_args
        # The kubelet replaces $(NAME) in a static pod. etcd's gates are its own, and are never omitted.
        pairs = (
            argument
            for argument in arguments(given)
            if "$(" not in argument[1] and (argument[0] != _GATES or name == "etcd")
        )
        flags = tuple(f"--{flag}={value}" for flag, value in pairs)
        gates = () if name == "etcd" else tuple(items(given.get(_GATES)))
        if name in CONTROL_PLANE_COMPONENTS:
            yield FlagProbe(
                name, name, flags, gates, file_probe.of_scheduler(cluster, stored) if name == SCHEDULER else ""
            )
        else:  # These check their feature gates only when they start. The API server has the same ones.
            yield FlagProbe(name, name, flags)
            document = cluster.kubelet if name == "kubelet" else cluster.kube_proxy
            yield FlagProbe(name, "kube-apiserver", gates=(*_gates_in(document), *gates))
    # Last of its probes, so that the removed feature gates are known.
    if cluster.kube_proxy and proxy.proxy_mode(cluster) != "none":
        yield FlagProbe(PROXY, PROXY, config=json.dumps(proxy.proxy_configuration(cluster, "")))
    for own in kubelets:
        gates = (*_gates_in(cluster.kubelet), *_gates_in(own.fields), *items(own.flags.get(_GATES)))
        yield FlagProbe("kubelet", "kube-apiserver", gates=gates)


def _gates_in(document: dict[str, object]) -> list[str]:
    gates = document.get("featureGates")
    given = gates.items() if isinstance(gates, dict) else ()
    return [f"{name}={str(on).lower()}" for name, on in given if on is not None]


def judge(wanted: Iterable[FlagProbe], binary: Callable[[str], Path | None]) -> FlagProbeResult:
    """Ask the binaries. `binary` returns the path of one, if the bundle has it. Blocks, even in an event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, _judge(wanted, binary)).result()


async def _judge(wanted: Iterable[FlagProbe], binary: Callable[[str], Path | None]) -> FlagProbeResult:
    verdict = FlagProbeResult()
    for probe in wanted:
        with contextlib.suppress(CommandFailed, OSError):
            if probe.config and probe.component in verdict.rejected:
                continue
            if (path := binary(probe.binary)) and (
                rejected := await _rejected(path, probe, verdict.removed_gates)
                or await _rejected_file(path, probe, verdict.removed_gates)
            ):
                verdict.rejected.setdefault(probe.component, []).extend(rejected)
    return verdict


async def _rejected_file(path: Path, probe: FlagProbe, removed: set[str]) -> list[str]:
    """Try the configuration file. Of the flags, pass only those that decide which fields and plugins exist."""
    if not probe.config:
        return []
    flags = [flag for flag in probe.flags if flag.startswith("--emulated-version=")]
    flags += (f"--{_GATES}={gate}" for gate in probe.gates if gate.partition("=")[0].strip() not in removed)
    why = await file_probe.file_blocker(path, probe.component, probe.config, flags, removed)
    return [why] if why else []


async def _rejected(path: Path, probe: FlagProbe, removed: set[str]) -> list[str]:
    """Return what the binary rejects, apart from the feature gates that it does not know. Add those to `removed`."""

    async def accepts(flags: Sequence[str], *gates: str) -> bool:
        joined = (f"--{_GATES}={','.join(gates)}",) if gates else ()
        return (await run(str(path), *flags, *joined, "--version", timeout=TIMEOUT_S, check=False)).code == 0

    if await accepts(probe.flags, *probe.gates) or not await accepts(()):
        return []
    if not await accepts(probe.flags):
        alone = [flag for flag in probe.flags if not await accepts((flag,))]
        return [each.partition("=")[0] for each in alone or probe.flags]
    for name in (gate.partition("=")[0].strip() for gate in probe.gates):
        # A gate that exists accepts at least its default.
        if not await accepts(probe.flags, f"{name}=true") and not await accepts(probe.flags, f"{name}=false"):
            removed.add(name)
    rest = [gate for gate in probe.gates if gate.partition("=")[0].strip() not in removed]
    if await accepts(probe.flags, *rest):
        return []
    alone = [each for each in rest if not await accepts(probe.flags, each)]
    return [f"the feature gate {each}" for each in alone or rest]
