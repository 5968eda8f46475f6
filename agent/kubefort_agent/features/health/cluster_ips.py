"""Check from this host that cluster DNS and the `kubernetes` Service respond at their cluster IP addresses.

The requests pass through the host's kube-proxy rules, and the DNS query also crosses the pod network.
"""

from __future__ import annotations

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


async def check_services(cluster: Cluster, ca_file: Path, grace: GracePeriods) -> tuple[Check, ...]:
    """Return the failed and unknown checks within TIMEOUT_S seconds. `ca_file` verifies the API server."""
    (server, local), api = dns_servers(cluster), service_address(cluster, 1)
    try:
        dns.connect(server).close()
    except OSError as error:
        # Pods do not need this route: their packets are translated before they are routed.
        return (findings.NO_SERVICE_ROUTE.check(f"{server}: {describe_error(error)}"),)
    if cluster.dns == "none":
        return tuple(filter(None, [await _check_api(api, ca_file, grace)]))
    api_check, dns_check, *local_checks = await asyncio.gather(
        _check_api(api, ca_file, grace),
        *(_check_dns(each, cluster.domain, api, grace) for each in (server, local) if each),
    )
    if not local:
        found = [dns_check, api_check]
    elif (failed := local_checks[0]) and failed.name == findings.HEALTH_UNKNOWN.id:
        found = [failed, api_check]
    elif failed:
        found = [dns_check, findings.LOCAL_DNS_FAILED.check(failed.message), api_check]
    else:
        # Pods can resolve names. The Service behind the cache may have any address.
        found = [api_check]
    return tuple(check for check in found if check is not None)


async def _check_dns(server: str, domain: str, expected: str, grace: GracePeriods) -> Check | None:
    name = f"kubernetes.default.svc.{domain}"
    error = await failure(lambda: look_up(server, name, expected))
    finding = findings.DNS_TIMEOUT if isinstance(error, TimeoutError) else findings.DNS_FAILED
    return _result(finding, f"query for {name} to {host_port(server, dns.PORT)}", error, grace)


async def look_up(server: str, name: str, expected: str, create: dns.Open = socket.socket) -> None:
    """Query once. Raises OSError, or InvalidInput unless the answer has the `expected` address."""
    found = await dns.resolve(server, name, ipv6=":" in expected, port=dns.PORT, create=create)
    if expected not in found:
        raise InvalidInput(f"got {', '.join(found[:3]) or 'no address'}, expected {expected}")


async def _check_api(address: str, ca_file: Path, grace: GracePeriods) -> Check | None:
    """A TLS handshake, because the kernel also accepts TCP connections for a process that is frozen."""

    async def attempt() -> None:
        context = tls.client_context(ca_file)
        _, writer = await asyncio.open_connection(address, HTTPS_PORT, ssl=context)
        writer.transport.abort()

    error = await failure(attempt)
    return _result(findings.SERVICE_UNREACHABLE, f"https://{host_port(address, HTTPS_PORT)}", error, grace)


def _result(finding: findings.FindingType, subject: str, error: Exception | None, grace: GracePeriods) -> Check | None:
    unknown = grace.is_unknown(subject, ok=error is None, timed_out=isinstance(error, TimeoutError))
    if error is None:
        return None
    message = f"{subject}: {describe_error(error)}"
    return findings.HEALTH_UNKNOWN.check(message) if unknown else finding.check(message)


async def failure(attempt: Callable[[], Awaitable[None]], seconds: float = 0.0) -> Exception | None:
    """Return None as soon as one attempt succeeds, or else the most specific error. `seconds` defaults to TIMEOUT_S.

    Attempts overlap, so one lost packet or one endpoint that is shutting down does not fail the check.
    """

    async def delayed(delay: float) -> Exception | None:
        await asyncio.sleep(delay)
        try:
            await within((seconds or TIMEOUT_S) - delay, attempt())
        except (OSError, InvalidInput) as error:
            return error
        return None

    count = max(1, int((seconds - LAST_ATTEMPT_S) / ATTEMPT_INTERVAL_S) + 1) if seconds else ATTEMPTS
    tasks = [asyncio.create_task(delayed(number * ATTEMPT_INTERVAL_S)) for number in range(count)]
    errors = []
    try:
        for finished in asyncio.as_completed(tasks):
            if (error := await finished) is None:
                return None
            errors.append(error)
    finally:
        for task in tasks:
            task.cancel()
    # A refusal says less than what a later attempt found, because the server may have started in between.
    return min(errors, key=lambda error: (isinstance(error, TimeoutError), isinstance(error, ConnectionRefusedError)))


def describe_error(error: Exception, seconds: float = 0.0) -> str:
    """Put a result of `failure` into words."""
    if isinstance(error, TimeoutError):
        return f"no response within {seconds or TIMEOUT_S:g} s"
    if isinstance(error, PermissionError):
        return "rejected by a packet filter rule, as kube-proxy does for a Service without ready pods"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno:
        return os.strerror(error.errno).lower()
    return describe(error)
