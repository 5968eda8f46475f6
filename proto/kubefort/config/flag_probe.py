"""Try the operator's flags, feature gates and configuration files on the binaries of a bundle.

Every component parses its flags, and the control plane also checks its feature gates, before --version makes it exit.
It opens no port and no data. Only exit codes count, and a binary that cannot run here says nothing.
"""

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
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.run_modes import control_plane_of
from kubefort.model.settings.cluster import Cluster, FlagValue, HostKubelet, arguments
from kubefort.system.process import CommandFailed, run

_GATES = "feature-gates"


@dataclass(frozen=True)
class FlagProbe:
    """The flags, feature gates (as "Name=true") and configuration (JSON) of a component, and the binary to ask."""

    component: str
    binary: str
    flags: tuple[str, ...] = ()
    gates: tuple[str, ...] = ()
    config: str | None = None


@dataclass
class FlagProbeResult:
    """What the binaries have rejected.

    Attributes:
        removed_gates: The names of the feature gates that the binaries do not know.
        rejected: Component → descriptions of everything else that makes it exit. They omit the values of flags.
    """

    removed_gates: set[str] = field(default_factory=set)
    rejected: dict[str, list[str]] = field(default_factory=dict)


def probes(
    cluster: Cluster, stored: Callable[[str], bytes], kubelets: Iterable[HostKubelet] = ()
) -> tuple[FlagProbe, ...]:
    """Return the probes for the operator's settings, without duplicates and without those that have nothing to try.

    Args:
        stored: Returns the content of a file that the operator has provided.
        kubelets: The hosts' own kubelet settings. Only their feature gates count: hosts try their flags themselves.
    """
    distinct = dict.fromkeys(_every_probe(cluster, stored, kubelets))
    return tuple(probe for probe in distinct if probe.flags or probe.gates or probe.config)


def _every_probe(
    cluster: Cluster, stored: Callable[[str], bytes], kubelets: Iterable[HostKubelet]
) -> Iterator[FlagProbe]:
    for component in control_plane_of(cluster):
        config = file_probe.of_scheduler(cluster, stored) if component == SCHEDULER else None
        flags = _flags_to_try(cluster, component)
        yield FlagProbe(
            component, binary=component, flags=flags, gates=_gates_in_flag(cluster, component), config=config
        )

    for component, document in (("kubelet", cluster.kubelet), (PROXY, cluster.kube_proxy)):
        yield FlagProbe(component, binary=component, flags=_flags_to_try(cluster, component))
        # These components check their feature gates only when they start. The API server has the same ones.
        gates = (*_gates_in_document(document), *_gates_in_flag(cluster, component))
        yield FlagProbe(component, binary="kube-apiserver", gates=gates)

    # This is the last probe of kube-proxy, so that the removed feature gates are known by then.
    if cluster.kube_proxy and proxy.proxy_mode(cluster) != "none":
        yield FlagProbe(PROXY, binary=PROXY, config=json.dumps(proxy.proxy_configuration(cluster, kubeconfig="")))

    pool_kubelets = [pool.own_kubelet for pool in cluster.node_pools]
    for host_kubelet in (*pool_kubelets, *kubelets):
        gates = (
            *_gates_in_document(cluster.kubelet),
            *_gates_in_document(host_kubelet.fields),
            *items(host_kubelet.flags.get(_GATES)),
        )
        yield FlagProbe("kubelet", binary="kube-apiserver", gates=gates)


def _extra_args(cluster: Cluster, component: str) -> dict[str, FlagValue]:
    """Return the operator's flags, with a loopback address for the placeholder of the host's address."""
    return on_host(cluster.component(component), LOOPBACKS[0]).extra_args


def _flags_to_try(cluster: Cluster, component: str) -> tuple[str, ...]:
    """Return the operator's flags as --flag=value, without Kubernetes' feature gates, which are tried separately."""
    flags = []
    for flag, value in arguments(_extra_args(cluster, component)):
        # In a static pod, the kubelet replaces $(NAME), so the real value is unknown here.
        has_variable = "$(" in value
        is_kubernetes_gates = flag == _GATES and component != "etcd"
        if not has_variable and not is_kubernetes_gates:
            flags.append(f"--{flag}={value}")
    return tuple(flags)


def _gates_in_flag(cluster: Cluster, component: str) -> tuple[str, ...]:
    """Return the items of --feature-gates. etcd's gates are its own and are never omitted, so they count as a flag."""
    if component == "etcd":
        return ()
    return tuple(items(_extra_args(cluster, component).get(_GATES)))


def _gates_in_document(document: dict[str, object]) -> list[str]:
    """Return the `featureGates` of a configuration document as "Name=true" or "Name=false"."""
    gates = document.get("featureGates")
    if not isinstance(gates, dict):
        return []
    return [f"{name}={str(enabled).lower()}" for name, enabled in gates.items() if enabled is not None]


def _gate_name(gate: str) -> str:
    return gate.partition("=")[0].strip()


def judge(wanted: Iterable[FlagProbe], binary: Callable[[str], Path | None]) -> FlagProbeResult:
    """Run the probes. `binary` returns the path of a binary, if the bundle has it. Blocks, even in an event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, _run_probes(wanted, binary)).result()


async def _run_probes(wanted: Iterable[FlagProbe], binary: Callable[[str], Path | None]) -> FlagProbeResult:
    result = FlagProbeResult()
    for probe in wanted:
        # A configuration file is tried only if nothing else of its component has been rejected.
        if probe.config and probe.component in result.rejected:
            continue
        # A binary that cannot run here proves nothing.
        with contextlib.suppress(CommandFailed, OSError):
            path = binary(probe.binary)
            if path is None:
                continue
            rejected = await _try_flags_and_gates(path, probe, result.removed_gates)
            if not rejected:
                rejected = await _try_config(path, probe, result.removed_gates)
            if rejected:
                result.rejected.setdefault(probe.component, []).extend(rejected)
    return result


async def _try_config(path: Path, probe: FlagProbe, removed_gates: set[str]) -> list[str]:
    """Return why the binary rejects the probe's configuration file, as a list with at most one entry."""
    if not probe.config:
        return []
    # Only these flags decide which fields and plugins exist.
    flags = [flag for flag in probe.flags if flag.startswith("--emulated-version=")]
    flags += [f"--{_GATES}={gate}" for gate in probe.gates if _gate_name(gate) not in removed_gates]
    reason = await file_probe.file_blocker(path, probe.component, probe.config, flags, removed_gates)
    return [reason] if reason else []


async def _try_flags_and_gates(path: Path, probe: FlagProbe, removed_gates: set[str]) -> list[str]:
    """Return the flags or feature gates that the binary rejects.

    A feature gate that the binary does not know is added to `removed_gates` instead.
    """
    if await _accepts(path, probe.flags, probe.gates):
        return []
    runs_at_all = await _accepts(path, flags=())
    if not runs_at_all:
        return []
    if not await _accepts(path, probe.flags):
        return await _find_rejected_flags(path, probe.flags)

    # The flags alone are accepted, so the feature gates are the cause.
    for gate in probe.gates:
        name = _gate_name(gate)
        if not await _knows_gate(path, probe.flags, name):
            removed_gates.add(name)
    remaining_gates = [gate for gate in probe.gates if _gate_name(gate) not in removed_gates]
    if await _accepts(path, probe.flags, remaining_gates):
        return []
    return await _find_rejected_gates(path, probe.flags, remaining_gates)


async def _find_rejected_flags(path: Path, flags: Sequence[str]) -> list[str]:
    """Return the names of the flags that fail on their own, or of all flags if only their combination fails."""
    rejected_alone = [flag for flag in flags if not await _accepts(path, [flag])]
    return [flag.partition("=")[0] for flag in rejected_alone or flags]


async def _find_rejected_gates(path: Path, flags: Sequence[str], gates: Sequence[str]) -> list[str]:
    """Describe the feature gates that fail on their own, or all of them if only their combination fails."""
    rejected_alone = [gate for gate in gates if not await _accepts(path, flags, [gate])]
    return [f"the feature gate {gate}" for gate in rejected_alone or gates]


async def _knows_gate(path: Path, flags: Sequence[str], name: str) -> bool:
    # A gate that exists accepts at least its default.
    return await _accepts(path, flags, [f"{name}=true"]) or await _accepts(path, flags, [f"{name}=false"])


async def _accepts(path: Path, flags: Sequence[str], gates: Sequence[str] = ()) -> bool:
    """Return whether the binary gets as far as --version with these flags and feature gates."""
    command = [str(path), *flags]
    if gates:
        command.append(f"--{_GATES}={','.join(gates)}")
    result = await run(*command, "--version", timeout=TIMEOUT_S, check=False)
    return result.code == 0
