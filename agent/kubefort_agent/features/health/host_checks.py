"""Check the health of this host on request, for `kfctl status`, `doctor`, `init`, `join` and `upgrade`.

The results never enter the conditions of the NodeStatus, so they do not affect convergence or upgrade gates.
"""

import asyncio
import contextlib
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
from kubefort_agent.features.health.network_policies import check_enforcement
from kubefort_agent.features.virtual_ip.vip_status import read_status
from kubefort_agent.system.kubelet import manifests
from kubefort_agent.system.runtimes.containerd_config import SOCKET, locations

RUNTIMES = {
    # An HTTP/2 server answers the connection preface with its settings (RFC 9113 section 3.4).
    "containerd": (SOCKET, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"),
    "docker": ("/run/docker.sock", b"GET /_ping HTTP/1.0\r\n\r\n"),
}
"""Container runtime → its socket, and a request that only a running process answers."""
_PROXY_SYNCED = "kubeproxy_sync_proxy_rules_last_timestamp_seconds"
"""The time of kube-proxy's last sync, or 0."""
_CONTAINERD_FINDINGS = (
    findings.CONTAINERD_CONFIG.id,
    findings.CONTAINERD_DROP_IN.id,
    findings.CONTAINERD_NOT_CHECKED.id,
)


async def check_host(
    spec: NodeSpec, probes: Sequence[Probe], reported: Sequence[Condition], root: Path, grace: GracePeriods
) -> HostHealth:
    """Run all checks concurrently; this takes about 6 s at most on an idle host.

    `reported` are the conditions of the last periodic check. They tell since when a component is unhealthy, and why.
    """
    conditions, vip_status, service_checks, proxy_checks, proxy_stale, containerd_checks = await asyncio.gather(
        check_components(spec, probes, root, grace),
        _read_vip_status(spec, grace),
        _check_cluster_ips(spec, root, grace),
        _check_proxy_pod(spec, root, grace),
        is_proxy_stale(spec),
        check_containerd(spec, root),
    )
    return HostHealth(
        _with_history(conditions, reported),
        vip_status or {},
        (*containerd_checks, *proxy_checks, *service_checks, *_check_local_state(spec, root)),
        vip_unknown=vip_status is None,
        busy=grace.is_busy(),
        proxy_stale=proxy_stale,
    )


def _with_history(conditions: Sequence[Condition], reported: Sequence[Condition]) -> tuple[Condition, ...]:
    """Give each bad condition the start time and the log with which it was already `reported` as bad."""
    bad_before = {condition.name: condition for condition in reported if not condition.ok}
    completed = []
    for condition in conditions:
        earlier = bad_before.get(condition.name)
        if condition.ok or earlier is None:
            completed.append(condition)
        else:
            completed.append(msgspec.structs.replace(condition, since=earlier.since, log=condition.log or earlier.log))
    return tuple(completed)


async def check_cheaply(
    spec: NodeSpec, probes: Sequence[Probe], failed_before: Sequence[Check] | None, root: Path, grace: GracePeriods
) -> tuple[Sequence[Condition], tuple[Check, ...]]:
    """Return the conditions of the container runtimes, and the failed checks of DNS, Services and kube-proxy.

    The components have periodic probes of their own. Checking containerd's configuration takes subprocesses, so that
    is repeated only if it is among the checks that `failed_before`.
    """
    runtimes, proxy_checks, service_checks = await asyncio.gather(
        _check_runtimes(spec, probes, root, grace),
        _check_proxy_pod(spec, root, grace),
        _check_cluster_ips(spec, root, grace),
    )
    containerd_checks: tuple[Check, ...] = ()
    if failed_before and any(check.name in _CONTAINERD_FINDINGS for check in failed_before):
        containerd_checks = await check_containerd(spec, root)
    return runtimes, (*containerd_checks, *proxy_checks, *service_checks, *_check_local_state(spec, root))


def _check_local_state(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    """Run the checks that wait for no other process."""
    return (*_check_duplicate_manifests(spec, root), *check_enforcement(spec, root))


def _check_duplicate_manifests(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    message = "; ".join(manifests.duplicates(root, spec))
    return (findings.DUPLICATE_MANIFEST.check(message),) if message else ()


async def check_components(
    spec: NodeSpec, probes: Sequence[Probe], root: Path, grace: GracePeriods
) -> tuple[Condition, ...]:
    """Return the current conditions of the components and of the container runtimes that they need."""
    components, runtimes = await asyncio.gather(_probe(probes, root, grace), _check_runtimes(spec, probes, root, grace))
    runtimes_with_logs = await TerminationLogs(root, first_read_after_s=0.0).add(spec, runtimes)
    return (*components, *runtimes_with_logs)


async def _check_runtimes(
    spec: NodeSpec, probes: Sequence[Probe], root: Path, grace: GracePeriods
) -> Sequence[Condition]:
    """Return the condition of each container runtime that one of the probed components needs."""
    modes = run_modes(spec)
    names = []
    if any(probe.component == "kubelet" for probe in probes):
        names.append("containerd")
    if any(modes.get(probe.component) == "docker" for probe in probes):
        names.append("docker")

    async def check(name: str) -> Condition:
        condition = await _probe_runtime(name, root)
        # Retry once after a timeout, unless the runtime already counts as failed.
        if condition.unknown and not grace.has_failed(name):
            condition = await _probe_runtime(name, root)
        return http.weighed(condition, grace)

    return await asyncio.gather(*map(check, names))


async def _probe(probes: Sequence[Probe], root: Path, grace: GracePeriods) -> tuple[Condition, ...]:
    with contextlib.closing(http.ComponentProber(root, grace)) as prober:
        return await prober.check(probes)


async def _probe_runtime(name: str, root: Path) -> Condition:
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
        response = await within(http.TIMEOUT, exchange())
    except TimeoutError:
        return Condition(name, ok=False, message=f"no response on {path} within {http.TIMEOUT:g} s", unknown=True)
    except OSError as error:
        return Condition(name, ok=False, message=f"cannot connect to {path}: {describe(error)}")
    if not response:
        return Condition(name, ok=False, message=f"{path} closed the connection without a response")
    return Condition(name, ok=True)


async def _read_vip_status(spec: NodeSpec, grace: GracePeriods) -> dict[str, object] | None:
    """Return the status of kubefort-vip: {} if it has failed or is not needed, and None if it may only be slow."""
    return await read_status(grace) if spec.holds_vips else {}


async def _check_cluster_ips(spec: NodeSpec, root: Path, grace: GracePeriods) -> tuple[Check, ...]:
    ca_file = root / PKI.relative_to("/") / "ca.crt"
    return await check_services(spec.cluster, ca_file, grace) if spec.reaches("node") else ()


async def _check_proxy_pod(spec: NodeSpec, root: Path, grace: GracePeriods) -> tuple[Check, ...]:
    """Probe the DaemonSet's kube-proxy, which has no probes of its own and stays Ready when it hangs.

    A closed port is not a failure: the cluster may run without kube-proxy, and the coordinator checks the pods.
    """
    if not _needs_proxy_pod(spec) or await lacks_proxy(spec):
        return ()
    (condition,) = await _probe((Probe(PROXY, proxy_healthz_url(spec.cluster)),), root, grace)
    if condition.unknown:
        return (findings.HEALTH_UNKNOWN.check(f"{PROXY}: {condition.message}"),)
    return () if condition.ok else (findings.PROXY_UNHEALTHY.check(condition.message),)


async def is_proxy_stale(spec: NodeSpec) -> bool:
    """Return whether the kube-proxy pod has yet to show that it has synced its rules in each IP family of Services.

    Only the metrics tell: /healthz succeeds before the first sync too.
    """
    if not _needs_proxy_pod(spec):
        return False
    address = host_port(*proxy_address(spec.cluster, "metricsBindAddress"))
    try:
        text = await within(http.TIMEOUT, asyncio.to_thread(http.read_metrics, address, http.TIMEOUT))
        samples = http.metric_samples(text, _PROXY_SYNCED)
    except OSError, HTTPException, ValueError:
        return True
    synced_families = {sample.labels.get("ip_family") for sample in samples if sample.value > 0}
    if None in synced_families:  # older versions have one value for both families
        return False
    wanted_families = {"IPv6" if ":" in subnet else "IPv4" for subnet in spec.cluster.service_subnets}
    return not wanted_families <= synced_families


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
