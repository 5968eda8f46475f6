"""Enrol this host with a token, store its client certificate, start its agent, and watch its operation."""

import asyncio
import contextlib
import ipaddress
import json
import re
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

import grpc
import grpc.aio
import yaml
from kubefort import __version__
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import API_PORT, host_port, split_endpoint
from kubefort.kubeadm.names import COORDINATORS_KEY
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec, decode_stored
from kubefort.model.operations.operation import OperationState
from kubefort.pki import fleet_ca, identity
from kubefort.pki.enrolment_state import readmission_hint, unless_clock_is_wrong
from kubefort.pki.identity import Identity
from kubefort.system import file_status, files, paths
from kubefort.system.retry import backoff, within
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub, FleetServiceStub

from kfctl.api.client import as_user_error
from kfctl.local import this_host

AGENT = "kubefort-agent.service"
REQUEST_TIMEOUT_S = 5.0
LOOKUP_S = 2.0
BUSY_S = 120.0
"""Seconds for which enrolment is retried while the coordinator listens but is too busy to answer."""
CLEANUP_TIMEOUT_S = 600.0
_REQUEST_KEY = "request.key"
_MAX_CLUSTER_INFO_BYTES = 1 << 20
_MAX_PUBLISHED_ADDRESSES = 16


def parse_address(address: str, hint: str) -> tuple[str, int]:
    """Return the host and the enrolment port in a coordinator's HOST or HOST:PORT. Raises InvalidInput with `hint`."""
    is_bare_ipv6 = re.fullmatch(r"[0-9A-Fa-f]*:[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*", address)
    if is_bare_ipv6:
        return address, paths.ENROLMENT_PORT
    match = re.fullmatch(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[^:\[\]]+)(?::(?P<port>\d{1,5}))?", address)
    if match is None:
        raise InvalidInput(f'invalid coordinator address "{address}" (expected HOST or HOST:PORT)', hint)
    port = int(match["port"]) if match["port"] else paths.ENROLMENT_PORT
    return match["host"].strip("[]"), port


@dataclass(frozen=True)
class JoinTarget:
    """The arguments of a join command: the coordinator's host and port, the token, and the CA certificate hash."""

    host: str
    port: int
    token: str = field(repr=False)
    ca_cert_hash: str

    @classmethod
    def parse(cls, address: str, token: str, ca_cert_hash: str) -> JoinTarget:
        """Validate the arguments of a join command. Raises InvalidInput that names the malformed one."""
        hint = "copy the join command again, or run `kfctl token create` to get a new one"
        host, port = parse_address(address, hint)
        if not re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", token):
            raise InvalidInput("invalid token (expected the format xxxxxx.yyyyyyyyyyyyyyyy)", hint)
        if not re.fullmatch(r"sha256:[0-9a-fA-F]{64}", ca_cert_hash):
            raise InvalidInput("invalid --ca-cert-hash (expected sha256: and 64 hexadecimal digits)", hint)
        return cls(host, port, token, ca_cert_hash.lower())

    @property
    def address(self) -> str:
        return host_port(self.host, self.port)


@dataclass(frozen=True)
class EnrolledHost:
    """An enrolled host.

    Attributes:
        identity: The host's key, client certificate and CA certificate.
        fleet_address: The host:port of FleetService.
        earlier: Whether the host was already enrolled before this command.
        node: Whether the host was readmitted as an existing node, so that no operation follows.
    """

    identity: Identity
    fleet_address: str
    earlier: bool
    node: bool = False


def enrolled() -> EnrolledHost | None:
    """Return the enrolment that is stored on this host, or None."""
    try:
        host_identity = Identity.load(paths.IDENTITY)
        coordinator_addresses = yaml.safe_load(paths.AGENT_CONFIG.read_bytes())["coordinator"]
        return EnrolledHost(host_identity, str(coordinator_addresses[0]), earlier=True)
    except Unavailable, FileNotFoundError, KeyError, IndexError, TypeError, yaml.YAMLError:
        return None


async def control_planes(hosts: Sequence[str]) -> list[str]:
    """Return the addresses of the control-plane hosts, as the API servers on `hosts` publish them to anyone, or [].

    They are only hints, so the servers are not verified. A coordinator gets the token only if it has the right CA.
    """
    answers = await asyncio.gather(*(asyncio.to_thread(_published_control_planes, host) for host in hosts))
    return [address for answer in answers for address in answer]


def _published_control_planes(host: str) -> list[str]:
    """Return the addresses in the public ConfigMap cluster-info of the API server on `host`, or [] after any error."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with contextlib.closing(HTTPSConnection(host, API_PORT, timeout=LOOKUP_S, context=context)) as connection:
            connection.request("GET", "/api/v1/namespaces/kube-public/configmaps/cluster-info")
            config_map = json.loads(connection.getresponse().read(_MAX_CLUSTER_INFO_BYTES))
        addresses = config_map["metadata"]["annotations"][COORDINATORS_KEY].split(",")
        return [str(ipaddress.ip_address(address)) for address in addresses[:_MAX_PUBLISHED_ADDRESSES]]
    except OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return []


async def can_verify(member: EnrolledHost, target: JoinTarget) -> bool:
    """Return whether the host trusts the CA in `target`; False if it has another version of the same fleet's CA.

    Raises Refused if the host belongs to another cluster.
    """
    trusted_hashes = map(identity.certificate_hash, fleet_ca.certificates(member.identity.ca))
    if target.ca_cert_hash in trusted_hashes:
        return True
    target_ca = await asyncio.to_thread(identity.fetch_ca, target.address, target.ca_cert_hash)
    same_cluster(member, target_ca)
    return False


def same_cluster(member: EnrolledHost, ca: str) -> None:
    """Raise Refused if the host belongs to a cluster other than that of the fleet CA `ca` (PEM)."""
    if fleet_ca.fleet_id(member.identity.ca) != fleet_ca.fleet_id(ca):
        raise Refused(
            f"this host is a member of another cluster, whose coordinator is {member.fleet_address}",
            "run `kfctl node remove HOST` in that cluster; if it no longer exists, run `kfctl reset` on this host",
        )


async def follow(member: EnrolledHost, target: JoinTarget) -> EnrolledHost:
    """Point the agent at the coordinator in `target` if it was restored on another host. Verifies its CA first."""
    current_host, port = split_endpoint(member.fleet_address)
    if current_host == target.host:
        return member
    # This raises an error unless the server has the CA of the join command.
    await asyncio.to_thread(identity.fetch_ca, target.address, target.ca_cert_hash)
    fleet_address = host_port(target.host, port)
    set_coordinator_address(fleet_address)
    return replace(member, fleet_address=fleet_address)


def check_valid(host_identity: Identity) -> None:
    """Raise Refused if this host's client certificate has expired."""
    if host_identity.lifetime_remaining <= 0:
        raise Refused(
            f"this host's client certificate expired at {host_identity.expires:%Y-%m-%d %H:%M} UTC",
            unless_clock_is_wrong(readmission_hint(host_identity.common_name)),
        )


async def wait_for_cleanup(note: Callable[[str], None], timeout: float = CLEANUP_TIMEOUT_S) -> None:
    """Wait until the agent has finished a reset of this host. A forced reset leaves that to the agent.

    Raises KubefortError after `timeout` seconds.
    """
    if not await _is_cleaning():
        return
    note("waiting for the agent to finish the reset of this host")
    deadline = time.monotonic() + timeout
    while await _is_cleaning():
        if time.monotonic() > deadline:
            raise KubefortError(
                f"the agent has not finished the reset of this host after {timeout:.0f} s",
                "check `journalctl -u kubefort-agent`, or run `kfctl reset`",
            )
        await asyncio.sleep(0.5)


def stored_spec() -> NodeSpec | None:
    """Return the spec that this host's agent has stored, or None if there is no readable one."""
    try:
        return decode_stored(paths.SPEC.read_bytes(), "the stored spec")
    except OSError, InvalidInput:
        return None


async def lost_address() -> str | None:
    """Return this host's address in the cluster if the host now has only other addresses, otherwise None."""
    spec = stored_spec()
    if spec is None:
        return None
    assigned = await this_host.addresses()
    if assigned and spec.node.address not in assigned:
        return spec.node.address
    return None


async def _is_cleaning() -> bool:
    spec = stored_spec()
    return spec is not None and spec.stage == "absent" and await this_host.is_active(AGENT)


def _load_or_create_key(directory: Path) -> str:
    """Return the key for this enrolment. It stays on disk so that the coordinator recognizes a retry after a crash."""
    if file_status.is_file(directory / _REQUEST_KEY):
        return (directory / _REQUEST_KEY).read_text()
    key = identity.new_key()
    files.make_directory(directory, 0o700)
    files.write(directory / _REQUEST_KEY, key, 0o600)
    return key


async def enrol(target: JoinTarget, address: str, ignored: tuple[str, ...]) -> EnrolledHost:
    """Exchange the token for a client certificate and store it. This also resumes a failed join of this host.

    `address` is this host's own. Raises Refused (with the coordinator's reason), Unavailable or InvalidInput.
    """
    facts = await this_host.facts(address)
    await this_host.stop_service(AGENT)  # an agent that is clearing an old enrolment must not delete the new one
    ca = await _retry_while_busy(lambda: asyncio.to_thread(identity.fetch_ca, target.address, target.ca_cert_hash))
    key = _load_or_create_key(paths.IDENTITY)
    has_kubernetes_data = file_status.exists(paths.ETCD_DATA / "member") or file_status.exists(
        paths.KUBERNETES / "kubelet.conf"
    )
    request = wire.EnrolRequest(
        token=target.token,
        csr=identity.new_csr(key, facts.hostname),
        facts=document.encode(facts),
        version=__version__,
        ignored_checks=ignored,
        bare=not has_kubernetes_data,
    )
    answer = await _retry_while_busy(lambda: _send(request, target.address, ca))
    fleet_address = answer.fleet_address or host_port(target.host, paths.FLEET_PORT)
    host_identity = Identity(key, answer.certificate, answer.ca or ca)
    is_readmitted_node = answer.member
    if not is_readmitted_node and enrolled() is None:
        # An interrupted reset can leave another cluster's spec behind. Its term would fence this coordinator.
        files.remove(paths.SPEC)
    set_coordinator_address(fleet_address)
    host_identity.save(paths.IDENTITY)
    files.remove(paths.IDENTITY / _REQUEST_KEY)
    return EnrolledHost(host_identity, fleet_address, earlier=False, node=is_readmitted_node)


async def _send(request: wire.EnrolRequest, address: str, ca: str) -> wire.EnrolResponse:
    request.time = time.time()
    async with identity.enrolment_channel(address, ca) as channel:
        try:
            answer: wire.EnrolResponse = await EnrolmentServiceStub(channel).Enrol(request, timeout=60)
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, address) from error
    return answer


async def _retry_while_busy[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Retry an attempt that a busy coordinator kept waiting or dropped. A wrong address fails at once."""
    deadline = time.monotonic() + BUSY_S
    pauses = backoff(0.5, 10.0)
    while True:
        try:
            return await attempt()
        except Unavailable as error:
            if not _is_busy(error) or time.monotonic() > deadline:
                raise
        await asyncio.sleep(next(pauses))


def _is_busy(error: Unavailable) -> bool:
    cause = error.__cause__
    if isinstance(cause, grpc.aio.AioRpcError):
        # The address is right, because the CA certificate has just come from it. So an error of gRPC itself means that
        # the coordinator is busy. An error that the coordinator has raised has a second line, for the hint.
        is_from_coordinator = "\n" in (cause.details() or "")
        return not is_from_coordinator
    return isinstance(error, identity.NoHandshake)


def set_coordinator_address(*fleet_addresses: str) -> None:
    """Write the addresses (host:port) that the agent tries in order to agent.yaml, preserving the other settings."""
    try:
        settings = yaml.safe_load(paths.AGENT_CONFIG.read_bytes())
    except FileNotFoundError, yaml.YAMLError:
        settings = {}
    if not isinstance(settings, dict):
        settings = {}
    settings["coordinator"] = list(fleet_addresses)
    files.write(paths.AGENT_CONFIG, yaml.safe_dump(settings), 0o644)


async def start_agent(member: EnrolledHost) -> None:
    """Start the agent. After a new enrolment, restart it so that it loads the new certificate."""
    await this_host.start_service(AGENT, restart=not member.earlier)


async def watch_own_operation(
    member: EnrolledHost, *, resume: bool = False, ignored: tuple[str, ...] = ()
) -> AsyncGenerator[OperationState]:
    """Yield the states of this host's operation until it finishes. With `resume`, first resume a failed join."""
    check_valid(member.identity)
    request = wire.WatchOwnOperationRequest(resume=resume, ignored_checks=ignored)
    spec = stored_spec()
    addresses = [member.fleet_address]
    if spec is not None and spec.store_epoch:
        # Every control-plane host runs a coordinator, and any of them may lead.
        addresses = [host_port(plane.address, paths.FLEET_PORT) for plane in spec.control_planes()]
        # After a restore on a new host, the stored spec names only hosts that are lost.
        if member.fleet_address not in addresses:
            addresses.append(member.fleet_address)
    async with identity.channel(",".join(addresses), member.identity) as channel:
        try:
            async for answer in FleetServiceStub(channel).WatchOwnOperation(request):
                yield document.decode_response(answer.operation, OperationState, "the coordinator's operation")
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, member.fleet_address) from error


async def own_operation(member: EnrolledHost) -> OperationState | None:
    """Return this host's newest operation, or None if none is reported within REQUEST_TIMEOUT_S.

    Raises Refused if the coordinator does not know this host, or if its client certificate has expired.
    """

    async def first_state() -> OperationState | None:
        states = watch_own_operation(member)
        try:
            return await states.__anext__()
        except StopAsyncIteration:
            return None
        finally:
            await states.aclose()

    try:
        return await within(REQUEST_TIMEOUT_S, first_state())
    except TimeoutError:
        return None
