"""Check from this host that cluster DNS and the `kubernetes` Service respond at their cluster IP addresses.

The requests pass through the host's kube-proxy rules, and the DNS query also crosses the pod network.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

from kubefort import findings
from kubefort.errors import InvalidInput, describe
from kubefort.kubeadm.addresses import host_port, service_address
from kubefort.kubeadm.kubelet import dns_servers
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import Cluster
from kubefort.system import tls
from kubefort.system.retry import within

from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.system.network import dns

HTTPS_PORT = 443
TIMEOUT_S = 4.0
ATTEMPTS = 4
ATTEMPT_INTERVAL_S = 0.4
LAST_ATTEMPT_S = 1.2
"""With a timeout that the caller chooses, the last attempt starts at least this long before the end."""


async def check_services(cluster: Cluster, ca_file: Path, grace: GracePeriods) -> tuple[Check, ...]:
    """Return the failed and unknown checks within TIMEOUT_S seconds. `ca_file` verifies the API server."""
    dns_service, node_cache = dns_servers(cluster)
    api_address = service_address(cluster, 1)
    try:
        dns.connect(dns_service).close()
    except OSError as error:
        # Pods do not need this route: their packets are translated before they are routed.
        return (findings.NO_SERVICE_ROUTE.check(f"{dns_service}: {describe_error(error)}"),)

    if cluster.dns == "none":
        results = [await _check_api(api_address, ca_file, grace)]
    elif node_cache:
        api_failure, service_failure, cache_failure = await asyncio.gather(
            _check_api(api_address, ca_file, grace),
            _check_dns(dns_service, cluster.domain, api_address, grace),
            _check_dns(node_cache, cluster.domain, api_address, grace),
        )
        results = [*_dns_failures_with_cache(service_failure, cache_failure), api_failure]
    else:
        api_failure, service_failure = await asyncio.gather(
            _check_api(api_address, ca_file, grace), _check_dns(dns_service, cluster.domain, api_address, grace)
        )
        results = [service_failure, api_failure]
    return tuple(check for check in results if check is not None)


def _dns_failures_with_cache(service_failure: Check | None, cache_failure: Check | None) -> list[Check]:
    """Return what to report if pods use a node-local DNS cache instead of the DNS Service."""
    if cache_failure is None:
        # Pods can resolve names. The Service behind the cache may have any address.
        return []
    if cache_failure.name == findings.HEALTH_UNKNOWN.id:
        return [cache_failure]
    local_failure = findings.LOCAL_DNS_FAILED.check(cache_failure.message)
    return [service_failure, local_failure] if service_failure else [local_failure]


async def _check_dns(server: str, domain: str, expected: str, grace: GracePeriods) -> Check | None:
    name = f"kubernetes.default.svc.{domain}"
    error = await failure(lambda: look_up(server, name, expected))
    finding = findings.DNS_TIMEOUT if isinstance(error, TimeoutError) else findings.DNS_FAILED
    return _as_check(finding, f"query for {name} to {host_port(server, dns.PORT)}", error, grace)


async def look_up(server: str, name: str, expected: str, create: dns.Open = socket.socket) -> None:
    """Query once. Raises OSError, or InvalidInput unless the answer has the `expected` address."""
    addresses = await dns.resolve(server, name, ipv6=":" in expected, port=dns.PORT, create=create)
    if expected not in addresses:
        raise InvalidInput(f"got {', '.join(addresses[:3]) or 'no address'}, expected {expected}")


async def _check_api(address: str, ca_file: Path, grace: GracePeriods) -> Check | None:
    """Try a TLS handshake. A TCP connection shows too little, because the kernel accepts it for a frozen process."""

    async def attempt() -> None:
        context = tls.client_context(ca_file)
        _, writer = await asyncio.open_connection(address, HTTPS_PORT, ssl=context)
        writer.transport.abort()

    error = await failure(attempt)
    return _as_check(findings.SERVICE_UNREACHABLE, f"https://{host_port(address, HTTPS_PORT)}", error, grace)


def _as_check(
    finding: findings.FindingType, subject: str, error: Exception | None, grace: GracePeriods
) -> Check | None:
    """Return None without an error, HealthUnknown for a timeout within the grace period, and otherwise `finding`."""
    unknown = grace.is_unknown(subject, ok=error is None, timed_out=isinstance(error, TimeoutError))
    if error is None:
        return None
    message = f"{subject}: {describe_error(error)}"
    return findings.HEALTH_UNKNOWN.check(message) if unknown else finding.check(message)


async def failure(attempt: Callable[[], Awaitable[None]], seconds: float | None = None) -> Exception | None:
    """Return None as soon as one attempt succeeds, or else the most specific error. `seconds` defaults to TIMEOUT_S.

    Attempts overlap, so one lost packet or one endpoint that is shutting down does not fail the check.
    """
    if seconds:
        timeout_s = seconds
        attempts = max(1, int((seconds - LAST_ATTEMPT_S) / ATTEMPT_INTERVAL_S) + 1)
    else:
        timeout_s = TIMEOUT_S
        attempts = ATTEMPTS

    async def attempt_after(delay: float) -> Exception | None:
        await asyncio.sleep(delay)
        try:
            await within(timeout_s - delay, attempt())
        except (OSError, InvalidInput) as error:
            return error
        return None

    tasks = [asyncio.create_task(attempt_after(number * ATTEMPT_INTERVAL_S)) for number in range(attempts)]
    errors = []
    try:
        for finished in asyncio.as_completed(tasks):
            error = await finished
            if error is None:
                return None
            errors.append(error)
    finally:
        for task in tasks:
            task.cancel()
    return min(errors, key=_vagueness)


def _vagueness(error: Exception) -> int:
    """Rank an error by how little it says. A timeout says least."""
    if isinstance(error, TimeoutError):
        return 2
    # A refusal says less than what a later attempt found, because the server may have started in between.
    if isinstance(error, ConnectionRefusedError):
        return 1
    return 0


def describe_error(error: Exception, seconds: float | None = None) -> str:
    """Describe an error that `failure` has returned when it was called with these `seconds`."""
    if isinstance(error, TimeoutError):
        return f"no response within {seconds or TIMEOUT_S:g} s"
    if isinstance(error, PermissionError):
        return "rejected by a packet filter rule, as kube-proxy does for a Service without ready pods"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno:
        return os.strerror(error.errno).lower()
    return describe(error)
