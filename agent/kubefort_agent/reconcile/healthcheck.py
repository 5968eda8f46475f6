"""Check the health of this host on request, for `kfctl status`, `doctor`, `init` and `join`.

The results never enter the conditions of the NodeStatus, so they do not affect convergence or upgrade gates.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import msgspec
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_address, proxy_healthz_url, proxy_mode
from kubefort.kubeadm.run_modes import run_modes, runs_proxy
from kubefort.model.health import (
    CONTAINERD_CONFIG,
    CONTAINERD_DROP_IN,
    CONTAINERD_NOT_CHECKED,
    PROXY_UNHEALTHY,
    HostHealth,
)
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check, Condition
from kubefort.system.paths import PKI
from kubefort.system.retry import within

from kubefort_agent.components.probes import Probe
from kubefort_agent.host.containerd_config import SOCKET, locations
from kubefort_agent.reconcile import probes as http
from kubefort_agent.reconcile.containerdcheck import check_containerd
from kubefort_agent.reconcile.servicecheck import check_services
from kubefort_agent.vip import client as vip

RUNTIMES = {
    # An HTTP/2 server answers the connection preface with its settings (RFC 9113 section 3.4).
    "containerd": (SOCKET, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"),
    "docker": ("/run/docker.sock", b"GET /_ping HTTP/1.0\r\n\r\n"),
}
"""Container runtime → its socket, and a request that only a running process answers."""


async def check_host(spec: NodeSpec, probes: Sequence[Probe], reported: Sequence[Condition], root: Path) -> HostHealth:
    """Run all checks concurrently; this takes about 4 s at most.

    `reported` are the conditions of the last periodic check. They tell since when a component is unhealthy, and why.
    """
    conditions, vip_status, services, proxy, runtime = await asyncio.gather(
        check_components(spec, probes, root),
        _vip_status(spec),
        _services(spec, root),
        _proxy_pod(spec, root),
        check_containerd(spec, root),
    )
    known = {each.name: each for each in reported if not each.ok}
    conditions = tuple(
        msgspec.structs.replace(each, since=known[each.name].since, log=known[each.name].log)
        if not each.ok and each.name in known
        else each
        for each in conditions
    )
    return HostHealth(conditions, vip_status, (*runtime, *proxy, *services))


async def check_cheaply(
    spec: NodeSpec, probes: Sequence[Probe], before: Sequence[Check] | None, root: Path
) -> tuple[Sequence[Condition], tuple[Check, ...]]:
    """Check the container runtimes, DNS, Services and kube-proxy. The components have periodic probes of their own.

    containerd's configuration takes subprocesses to check, so that is repeated only if it failed `before`.
    """
    runtimes, proxy, services = await asyncio.gather(
        _runtimes(spec, probes, root), _proxy_pod(spec, root), _services(spec, root)
    )
    again = any(each.name in (CONTAINERD_CONFIG, CONTAINERD_DROP_IN, CONTAINERD_NOT_CHECKED) for each in before or ())
    return runtimes, (*(await check_containerd(spec, root) if again else ()), *proxy, *services)


async def check_components(spec: NodeSpec, probes: Sequence[Probe], root: Path) -> tuple[Condition, ...]:
    """Return the current conditions of the components and of the container runtimes that they need."""
    components, runtimes = await asyncio.gather(_probe(probes, root), _runtimes(spec, probes, root))
    return (*components, *runtimes)


async def _runtimes(spec: NodeSpec, probes: Sequence[Probe], root: Path) -> Sequence[Condition]:
    names = ["containerd"] if any(probe.component == "kubelet" for probe in probes) else []
    modes = run_modes(spec)
    names += ["docker"] if any(modes.get(probe.component) == "docker" for probe in probes) else []
    return await asyncio.gather(*(_runtime(name, root) for name in names))


async def _probe(probes: Sequence[Probe], root: Path) -> tuple[Condition, ...]:
    """Uses its own prober, because the threads of the periodic one may all be waiting for a frozen component."""
    prober = http.Prober(root, threads=max(1, len(probes)))
    try:
        return await prober.check(probes)
    finally:
        prober.close()


async def _runtime(name: str, root: Path) -> Condition:
    path, request = RUNTIMES[name]
    if name == "containerd":
        path = locations(root).socket

    async def exchange() -> bytes:
        reader, writer = await asyncio.open_unix_connection(root / path.lstrip("/"))
        try:
            writer.write(request)
            return await reader.read(4096)
        finally:
            writer.close()

    try:
        answered = await within(http.TIMEOUT, exchange())
    except TimeoutError:
        return Condition(name, False, f"no response on {path} within {http.TIMEOUT:g} s")
    except OSError as error:
        return Condition(name, False, f"cannot connect to {path}: {error.strerror or error}")
    return Condition(name, bool(answered), "" if answered else f"{path} closed the connection without a response")


async def _vip_status(spec: NodeSpec) -> dict[str, object]:
    return await vip.status() if spec.reaches("node") and spec.is_control_plane and spec.cluster.vip else {}


async def _services(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    return await check_services(spec.cluster, root / PKI.relative_to("/") / "ca.crt") if spec.reaches("node") else ()


async def _proxy_pod(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    """Probe the DaemonSet's kube-proxy, which has no probes of its own and stays Ready when it hangs.

    A closed port is not a failure: the cluster may run without kube-proxy, and the coordinator checks the pods.
    """
    if not spec.reaches("node") or runs_proxy(spec) or proxy_mode(spec.cluster) == "none":
        return ()
    address, port = proxy_address(spec.cluster, "healthzBindAddress")
    try:
        _, writer = await within(1.0, asyncio.open_connection(address, port))
    except ConnectionRefusedError:
        return ()
    except OSError as error:
        return (Check(PROXY_UNHEALTHY, "error", f"cannot connect to port {port}: {error!r}"),)
    writer.close()
    (found,) = await _probe((Probe(PROXY, proxy_healthz_url(spec.cluster)),), root)
    return () if found.ok else (Check(PROXY_UNHEALTHY, "error", found.message),)
