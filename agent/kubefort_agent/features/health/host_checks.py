"""Check the health of this host on request, for `kfctl status`, `doctor`, `init`, `join` and `upgrade`.

The results never enter the conditions of the NodeStatus, so they do not affect convergence or upgrade gates.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence
from http.client import HTTPException
from pathlib import Path

import msgspec
from kubefort import findings
from kubefort.errors import describe
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_address, proxy_healthz_url, proxy_mode
from kubefort.kubeadm.run_modes import run_modes, runs_proxy
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.reports.health import HostHealth
from kubefort.system.paths import PKI
from kubefort.system.retry import within

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.watchers import probes as http
from kubefort_agent.core.watchers.termination_log import TerminationLogs
from kubefort_agent.features.health.cluster_ips import check_services
from kubefort_agent.features.health.containerd_settings import check_containerd
from kubefort_agent.features.virtual_ip.vip_status import read_status
from kubefort_agent.system.kubelet import manifests
from kubefort_agent.system.runtimes.containerd_config import SOCKET, locations

RUNTIMES = {
    # An HTTP/2 server answers the connection preface with its settings (RFC 9113 section 3.4).
    "containerd": (SOCKET, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"),
    "docker": ("/run/docker.sock", b"GET /_ping HTTP/1.0\r\n\r\n"),
}
"""Container runtime → its socket, and a request that only a running process answers."""
_PROXY_SYNCED = re.compile(r"^kubeproxy_sync_proxy_rules_last_timestamp_seconds(\S*) [1-9]", re.MULTILINE)


async def check_host(
    spec: NodeSpec, probes: Sequence[Probe], reported: Sequence[Condition], root: Path, grace: GracePeriods
) -> HostHealth:
    """Run all checks concurrently; this takes about 6 s at most on an idle host.

    `reported` are the conditions of the last periodic check. They tell since when a component is unhealthy, and why.
    """
    conditions, vip_status, services, proxy, stale, runtime = await asyncio.gather(
        check_components(spec, probes, root, grace),
        _vip_status(spec, grace),
        _services(spec, root, grace),
        _proxy_pod(spec, root, grace),
        is_proxy_stale(spec),
        check_containerd(spec, root),
    )
    known = {each.name: each for each in reported if not each.ok}
    conditions = tuple(
        msgspec.structs.replace(
            condition, since=known[condition.name].since, log=condition.log or known[condition.name].log
        )
        if not condition.ok and condition.name in known
        else condition
        for condition in conditions
    )
    checks = (*runtime, *proxy, *services, *_duplicates(spec, root))
    return HostHealth(
        conditions, vip_status or {}, checks, vip_unknown=vip_status is None, busy=grace.is_busy(), proxy_stale=stale
    )


async def check_cheaply(
    spec: NodeSpec, probes: Sequence[Probe], before: Sequence[Check] | None, root: Path, grace: GracePeriods
) -> tuple[Sequence[Condition], tuple[Check, ...]]:
    """Check the container runtimes, DNS, Services and kube-proxy. The components have periodic probes of their own.

    containerd's configuration takes subprocesses to check, so that is repeated only if it failed `before`.
    """
    runtimes, proxy, services = await asyncio.gather(
        _runtimes(spec, probes, root, grace), _proxy_pod(spec, root, grace), _services(spec, root, grace)
    )
    again = any(
        each.name in (findings.CONTAINERD_CONFIG.id, findings.CONTAINERD_DROP_IN.id, findings.CONTAINERD_NOT_CHECKED.id)
        for each in before or ()
    )
    return runtimes, (
        *(await check_containerd(spec, root) if again else ()),
        *proxy,
        *services,
        *_duplicates(spec, root),
    )


def _duplicates(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    found = "; ".join(manifests.duplicates(root, spec))
    return (findings.DUPLICATE_MANIFEST.check(found),) if found else ()


async def check_components(
    spec: NodeSpec, probes: Sequence[Probe], root: Path, grace: GracePeriods
) -> tuple[Condition, ...]:
    """Return the current conditions of the components and of the container runtimes that they need."""
    components, runtimes = await asyncio.gather(_probe(probes, root, grace), _runtimes(spec, probes, root, grace))
    return (*components, *await TerminationLogs(root, first_read_after_s=0.0).add(spec, runtimes))


async def _runtimes(spec: NodeSpec, probes: Sequence[Probe], root: Path, grace: GracePeriods) -> Sequence[Condition]:
    names = ["containerd"] if any(probe.component == "kubelet" for probe in probes) else []
    modes = run_modes(spec)
    names += ["docker"] if any(modes.get(probe.component) == "docker" for probe in probes) else []

    async def check(name: str) -> Condition:
        found = await _runtime(name, root)
        if found.unknown and not grace.has_failed(name):
            found = await _runtime(name, root)
        return http.weighed(found, grace)

    return await asyncio.gather(*map(check, names))


async def _probe(probes: Sequence[Probe], root: Path, grace: GracePeriods) -> tuple[Condition, ...]:
    with contextlib.closing(http.ComponentProber(root, grace)) as prober:
        return await prober.check(probes)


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
        return Condition(name, False, f"no response on {path} within {http.TIMEOUT:g} s", unknown=True)
    except OSError as error:
        return Condition(name, False, f"cannot connect to {path}: {describe(error)}")
    return Condition(name, bool(answered), "" if answered else f"{path} closed the connection without a response")


async def _vip_status(spec: NodeSpec, grace: GracePeriods) -> dict[str, object] | None:
    return await read_status(grace) if spec.reaches("node") and spec.vips else {}


async def _services(spec: NodeSpec, root: Path, grace: GracePeriods) -> tuple[Check, ...]:
    ca_file = root / PKI.relative_to("/") / "ca.crt"
    return await check_services(spec.cluster, ca_file, grace) if spec.reaches("node") else ()


async def _proxy_pod(spec: NodeSpec, root: Path, grace: GracePeriods) -> tuple[Check, ...]:
    """Probe the DaemonSet's kube-proxy, which has no probes of its own and stays Ready when it hangs.

    A closed port is not a failure: the cluster may run without kube-proxy, and the coordinator checks the pods.
    """
    if not _needs_proxy_pod(spec) or await lacks_proxy(spec):
        return ()
    (found,) = await _probe((Probe(PROXY, proxy_healthz_url(spec.cluster)),), root, grace)
    if found.unknown:
        return (findings.HEALTH_UNKNOWN.check(f"{PROXY}: {found.message}"),)
    return () if found.ok else (findings.PROXY_UNHEALTHY.check(found.message),)


async def is_proxy_stale(spec: NodeSpec) -> bool:
    """Return HostHealth.proxy_stale. Only the metrics tell: /healthz succeeds before the first sync too."""
    if not _needs_proxy_pod(spec):
        return False
    address = host_port(*proxy_address(spec.cluster, "metricsBindAddress"))
    try:
        text = await within(http.TIMEOUT, asyncio.to_thread(http.read_metrics, address, http.TIMEOUT))
    except (OSError, HTTPException):
        return True
    synced = _PROXY_SYNCED.findall(text)  # older versions have one value, without labels
    families = {"IPv6" if ":" in subnet else "IPv4" for subnet in spec.cluster.service_subnets}
    return not all(any(not labels or family in labels for labels in synced) for family in families)


def _needs_proxy_pod(spec: NodeSpec) -> bool:
    return spec.reaches("node") and not runs_proxy(spec) and proxy_mode(spec.cluster) != "none"


async def lacks_proxy(spec: NodeSpec) -> bool:
    """Return whether the host should have a kube-proxy pod, and its port is closed."""
    if not _needs_proxy_pod(spec):
        return False
    try:
        _, writer = await within(1.0, asyncio.open_connection(*proxy_address(spec.cluster, "healthzBindAddress")))
        writer.close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
