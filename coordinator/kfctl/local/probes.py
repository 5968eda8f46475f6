"""Read this host's files and ask other hosts, without a leader.

This is all the I/O of kfctl.actions.recovery.cluster_view. Every answer has a time limit. None stands for a fact
that could not be read.
"""

import asyncio
import contextlib
import re
import ssl
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Literal

from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.model import bounds, document
from kubefort.model.hosts import coordinators
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.restore import StoredState
from kubefort.model.reports.etcd_status import EtcdMember, EtcdStatus
from kubefort.pki.identity import SERVER_NAME
from kubefort.system import file_status, files, http, paths, tls
from kubefort.system.reachability import is_reachable
from kubefort.system.retry import within

from kfctl.cli import contexts
from kfctl.local import coordinator_setup, this_host
from kfctl.local.enrolment import enrolled, stored_spec

PROBE_S = 3.0
STATUS_S = 6.0
DESCRIBE_S = 60.0
STATUS_BYTES = 64 << 10
EXPIRED = 10
"""OpenSSL's code for a certificate that has a trusted issuer, but has expired."""
PORTS = (API_PORT, 2379, paths.ENROLMENT_PORT)
"""The ports of the API server, etcd and the coordinator."""


@dataclass(frozen=True)
class LocalState:
    """What this host's files say about the cluster.

    Attributes:
        host: The name of this host.
        state: Whether it has the state of the only coordinator, or a replica's copy.
        spec: The spec that its agent has stored, or None.
        stored: What the coordinator state says, or None if there is none or it is unreadable.
        ca: The fleet CAs (PEM) that its agent trusts, or "" if it has not joined.
    """

    host: str
    state: Literal["none", "single", "replica"] = "none"
    spec: NodeSpec | None = None
    stored: StoredState | None = None
    ca: str = ""


@dataclass(frozen=True)
class AddressResponse:
    """What came back from one address.

    Attributes:
        reachable: Some machine answers, which may belong to another network or cluster.
        verified: The machine has shown a certificate of this cluster.
        serving: A coordinator of this cluster serves there.
        replica: The status of its coordinator, or None if that is unknown.
        rejects: Its coordinator does not know this host as a control-plane host.
    """

    reachable: bool = False
    verified: bool = False
    serving: bool = False
    replica: ReplicaStatus | None = None
    rejects: bool = False


async def local_state() -> LocalState:
    """Read this host's files. Only root finds anything, and nothing about a remote cluster."""
    if contexts.is_remote():
        return LocalState("this machine")
    state = _kind_of_state()
    stored = None
    if state != "none":
        with contextlib.suppress(KubefortError):
            stored = await stored_state()
    member = None
    with contextlib.suppress(PermissionError):
        member = enrolled()
    spec = stored_spec()
    host = spec.node.name if spec else this_host.hostname()
    return LocalState(host, state=state, spec=spec, stored=stored, ca=member.identity.ca if member else "")


def _kind_of_state() -> Literal["none", "single", "replica"]:
    if coordinator_setup.is_replica():
        return "replica"
    return "single" if file_status.is_visible(paths.DATABASE) else "none"


async def stored_state() -> StoredState:
    """Describe the coordinator state on this host. Raises KubefortError."""
    failure = "cannot read the coordinator state on this host (run `kfctl doctor`)"
    output = await coordinator_setup.call(failure, "describe", timeout=DESCRIBE_S)
    return document.decode(output, StoredState, "the output of `kubefort-coordinator describe`")


async def etcd_members() -> tuple[EtcdMember, ...] | None:
    """Ask the etcd members, with the keys in this host's copy of the state."""
    try:
        output = await coordinator_setup.call("cannot ask the etcd members for their status", "etcd-status")
        return document.decode(output, EtcdStatus, "the status of etcd").members or None
    except KubefortError:
        return None


async def ask(address: str, cas: str) -> AddressResponse:
    """Ask the host at an IP address. `cas` has the CA certificates (PEM) of the cluster, if any are known."""
    targets = [(address, port) for port in PORTS]
    is_machine_up, trusted_endpoints, status = await asyncio.gather(
        is_up(address), listening(targets, trusting(cas)), _replica_status(address)
    )
    verified = bool(trusted_endpoints) or status.verified
    return AddressResponse(
        reachable=is_machine_up or verified,
        verified=verified,
        serving=host_port(address, paths.ENROLMENT_PORT) in trusted_endpoints,
        replica=status.replica,
        rejects=status.rejects,
    )


async def is_up(address: str) -> bool:
    """Return whether a machine answers. A firewall may hide any one port."""
    targets = [(address, port) for port in PORTS]
    reachable, open_endpoints = await asyncio.gather(is_reachable(address, PROBE_S), listening(targets))
    return reachable or bool(open_endpoints)


async def _replica_status(address: str) -> AddressResponse:
    """Ask the coordinator at `address` for its status. Only `verified`, `replica` and `rejects` are filled in."""
    try:
        response = await _request_status(address)
        if response.code != HTTPStatus.OK:
            return AddressResponse(verified=True, rejects=response.code == HTTPStatus.FORBIDDEN)
        replica = bounds.decode(response.body, ReplicaStatus, STATUS_BYTES, "a coordinator's status")
    except OSError, ValueError, Unavailable, InvalidInput:
        return AddressResponse()
    return AddressResponse(verified=True, replica=replica)


async def _request_status(address: str) -> http.Response:
    """Return a coordinator's response to a request for its status.

    The request goes to the metrics port, which followers serve too, with the certificate of this host's agent.
    """
    context = tls.client_context(paths.IDENTITY / "ca.crt")
    context.load_cert_chain(paths.IDENTITY / "tls.crt", paths.IDENTITY / "tls.key")
    server = f"https://{host_port(address, paths.METRICS_PORT)}"
    exchange = http.Exchange(server, coordinators.STATUS_PATH.decode(), server_name=SERVER_NAME)
    return await within(STATUS_S, exchange.send_alone(STATUS_BYTES, context))


def trusting(cas: str) -> ssl.SSLContext:
    """Return a context that accepts only this cluster: a proxy or another network's machine can also answer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
    for certificate in re.findall(r"-----BEGIN CERTIFICATE-----[\w\s+/=]*-----END CERTIFICATE-----", cas, re.ASCII):
        with contextlib.suppress(ssl.SSLError):  # `doctor` must work on a host with a damaged file
            context.load_verify_locations(cadata=certificate)
    context.set_alpn_protocols(["h2"])
    return context


async def listening(targets: Iterable[tuple[str, int]], context: ssl.SSLContext | None = None) -> list[str]:
    """Return host:port for each target that accepts a TCP connection and, with `context`, is trusted."""

    async def is_listening(host: str, port: int) -> bool:
        try:
            _, writer = await within(PROBE_S, asyncio.open_connection(host, port, ssl=context))
        except ssl.SSLCertVerificationError as error:
            return error.verify_code == EXPIRED  # an expired certificate still shows that it is this cluster
        except OSError, TimeoutError:
            return False
        writer.transport.abort()
        return True

    targets = list(targets)
    results = await asyncio.gather(*(is_listening(host, port) for host, port in targets))
    return [host_port(*target) for target, accepted in zip(targets, results, strict=True) if accepted]


async def restart_alone(address: str, check: Callable[[], Awaitable[None]]) -> None:
    """Restart this host's replica as the only coordinator, unless `check` raises an error.

    The other hosts can see the intent before `check` asks them, so of two that take over at once, at most one goes on.
    """
    files.write(paths.FORCE_TAKEOVER, address, 0o600)
    try:
        await check()
    except BaseException:
        files.remove(paths.FORCE_TAKEOVER)
        raise
    await this_host.start_service(coordinator_setup.UNIT, restart=True)
