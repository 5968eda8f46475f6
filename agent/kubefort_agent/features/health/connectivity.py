"""The agent's part of the connectivity check: it serves and connects from the network namespace of the check's pod.

The pod itself only sleeps, so the check needs no image but that of the sandbox.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import random
import socket
from collections import deque

from kubefort.errors import InvalidInput, describe
from kubefort.kubeadm.addresses import host_port, service_address
from kubefort.kubeadm.kubelet import dns_servers
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.hosts.connectivity import (
    HOST_PORTS,
    NAMESPACE,
    POD_PORT,
    ConnectivityAnswer,
    ConnectivityRequest,
    ConnectivityTarget,
    Failure,
)
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.reachability import KUBELET_PORT
from msgspec.structs import replace

from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.features.health import cluster_ips, packet_loss
from kubefort_agent.system import Host, processes
from kubefort_agent.system.network import dns
from kubefort_agent.system.network.dns import Open
from kubefort_agent.system.pods import attachments
from kubefort_agent.system.pods.attachments import Attachment

SIZE = 12_000
"""The bytes that a connection sends and gets back: more than a jumbo frame, so that a wrong MTU shows."""
LOST_AFTER = 2
"""After this many retransmissions, the path loses the data: a kernel acknowledges it however slow the agent is."""
MAX_SECONDS = 20.0
SERVE_S = 45.0
MAX_CONNECTIONS = 64
SAMPLED_PODS = 3


class Connectivity:
    def __init__(self, host: Host, grace: GracePeriods) -> None:
        self._host = host
        self._grace = grace
        self._serving: set[str] = set()
        self._connections: deque[asyncio.StreamWriter] = deque()

    async def answer(self, spec: NodeSpec, request: ConnectivityRequest) -> ConnectivityAnswer:
        """Do what the coordinator asks. Only a pod in the check's namespace is entered."""
        if request.trace:
            return ConnectivityAnswer(
                cause=await _kubelet_filter(spec.node.address, request), busy=self._grace.is_busy()
            )
        if not request.pod:
            return ConnectivityAnswer(port=_free_port(), busy=self._grace.is_busy())
        own = (each for each in attachments.running(self._host) if each.namespace == NAMESPACE)
        if (pod := next((each for each in own if request.pod == each.name), None)) is None:
            return ConnectivityAnswer(skipped="containerd has no record of the pod's network")
        try:
            in_pod = functools.partial(attachments.open_socket, attachments.namespace_of(self._host, pod))
            await self._serve(pod, in_pod, request.token)
        except OSError as error:  # for example in a virtual machine of its own
            return ConnectivityAnswer(skipped=f"cannot listen in the pod's network namespace: {describe(error)}")
        peers = [target.address for target in request.targets if target.step == "pod"]
        family = next((":" in target.address for target in request.targets if target.step != "host-port"), False)
        addresses = [*(str(address.ip) for address in pod.addresses if (address.version == 6) == family), *peers]
        ends = [(target.address, "tcp", target.port) for target in request.targets]
        ends += [(nameserver, "udp", dns.PORT) for nameserver in pod.nameservers[:1]]
        explains = request.explain and addresses
        async with packet_loss.traced(addresses, ends) if explains else contextlib.nullcontext(list[Check]()) as rules:
            tried = await asyncio.gather(*(_try(spec, request, target, pod, in_pod) for target in request.targets))
        failures = tuple(filter(None, tried))
        if cause := self._missing_proxy(spec, failures):
            failures = tuple(replace(failure, dropped=failure.step == "service") for failure in failures)
        elif explains:
            subnets = spec.cluster.pod_subnets if spec.cluster.pod_network == "routed" else ()
            cause = rules[0] if rules else await packet_loss.cause(self._host, addresses, subnets)
        return ConnectivityAnswer(failures=failures, cause=cause, busy=self._grace.is_busy())

    def _missing_proxy(self, spec: NodeSpec, failures: tuple[Failure, ...]) -> Check | None:
        steps = {failure.step for failure in failures}
        if "pod" in steps or "service" not in steps or proxy_mode(spec.cluster) == "none":
            return None
        return None if processes.named(PROXY, self._host.root) else Check("Proxy", "error", "kube-proxy does not run")

    async def _serve(self, pod: Attachment, in_pod: Open, token: str) -> None:
        """Listen for SERVE_S, unless an earlier request has started that. Raises OSError."""

        async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._connections.append(writer)
            if len(self._connections) > MAX_CONNECTIONS:  # any pod can connect, and must not lock out the check
                self._connections.popleft().close()
            with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
                async with asyncio.timeout(MAX_SECONDS):
                    if await reader.readexactly(SIZE) == _message(token):
                        writer.write(_message(token))

        if pod.sandbox in self._serving:
            return
        loop = asyncio.get_running_loop()
        for address in pod.addresses:
            with contextlib.ExitStack() as on_error:
                listener = on_error.enter_context(in_pod(_family(str(address)), socket.SOCK_STREAM))
                listener.bind((str(address.ip), POD_PORT))
                loop.call_later(SERVE_S, (await asyncio.start_server(echo, sock=listener)).close)
                on_error.pop_all()
        self._serving.add(pod.sandbox)
        loop.call_later(SERVE_S, self._serving.discard, pod.sandbox)


async def _kubelet_filter(own: str, request: ConnectivityRequest) -> Check | None:
    """Return the rule that drops what the hosts in the request send to the kubelet meanwhile, if any."""
    if not (sources := [each for each in request.trace if _family(each) == _family(own)]):
        return None
    async with packet_loss.traced(sources, [(own, "tcp", KUBELET_PORT)], "kubelet") as rules:
        await asyncio.sleep(min(request.seconds, MAX_SECONDS))
    return rules[0] if rules else None


async def _try(
    spec: NodeSpec, request: ConnectivityRequest, target: ConnectivityTarget, pod: Attachment, in_pod: Open
) -> Failure | None:
    seconds = min(request.seconds, MAX_SECONDS)
    what = host_port(target.address, target.port)
    is_local = target.step == "host-port" and target.node == spec.node.name
    attempt = functools.partial(_exchange, socket.socket if is_local else in_pod, target, request.token)
    if target.step == "dns":
        if not pod.nameservers or not pod.searches:
            return Failure("dns", "", "the kubelet has given the pod no nameserver or no search domain")
        name = f"{request.service}.{pod.searches[0]}"
        what = f"query for {name} to {host_port(pod.nameservers[0], dns.PORT)}"
        attempt = functools.partial(cluster_ips.look_up, pod.nameservers[0], name, target.address, in_pod)
    if (error := await cluster_ips.failure(attempt, seconds)) is None:
        return None
    is_dropped = target.step == "pod" and isinstance(error, OSError) and error.errno != errno.ECONNREFUSED
    return Failure(target.step, target.node, f"{what}: {cluster_ips.describe_error(error, seconds)}", is_dropped)


async def _exchange(create: Open, target: ConnectivityTarget, token: str) -> None:
    """Raises OSError if the connection does not open or its data is lost, and InvalidInput if no echo arrives."""
    loop = asyncio.get_running_loop()
    received = b""
    with create(_family(target.address), socket.SOCK_STREAM) as connection:
        connection.setblocking(False)
        await loop.sock_connect(connection, (target.address, target.port))
        with contextlib.suppress(OSError):
            async with asyncio.timeout(1.0):
                await loop.sock_sendall(connection, _message(token))
                while len(received) < SIZE and (more := await loop.sock_recv(connection, SIZE)):
                    received += more
        is_lost = _retransmissions(connection) >= LOST_AFTER
    if received != _message(token):
        why = f"the connection opens, but {SIZE} bytes do not pass, as if an MTU on the path were too small"
        raise OSError(why) if is_lost else InvalidInput(why)


def _retransmissions(connection: socket.socket) -> int:
    """Return how often the oldest unacknowledged data has timed out: `tcpi_retransmits` in linux/tcp.h."""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)[2]


def _message(token: str) -> bytes:
    return token.encode().ljust(SIZE)[:SIZE]


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _free_port() -> int:
    """A host port takes the connections of a process that listens on the same port. Return 0 if none is found."""
    family = socket.AF_INET6 if (both := socket.has_dualstack_ipv6()) else socket.AF_INET
    for port in random.sample(HOST_PORTS, 10):
        with contextlib.suppress(OSError), socket.create_server(("", port), family=family, dualstack_ipv6=both):
            return port
    return 0


async def pods_reach_dns(host: Host, spec: NodeSpec) -> bool:
    """Return whether one of a few running pods gets any answer from cluster DNS. True if the host has no pod.

    A network policy can also be the cause, so this only asks the coordinator for a connectivity check.
    """
    pods = [each for each in attachments.running(host) if each.namespace != NAMESPACE]
    server = list(filter(None, dns_servers(spec.cluster)))[-1]
    name = f"kubernetes.default.svc.{spec.cluster.domain}"
    sample = sorted(pods, key=lambda each: each.namespace != "kube-system")[:SAMPLED_PODS]
    if not pods or spec.cluster.dns == "none":
        return True

    async def attempt() -> None:
        namespace = attachments.namespace_of(host, random.choice(sample))  # noqa: S311 - not a secret
        with contextlib.suppress(InvalidInput):  # the check from the host reports a wrong answer
            in_pod = functools.partial(attachments.open_socket, namespace)
            await cluster_ips.look_up(server, name, service_address(spec.cluster, 1), in_pod)

    return await cluster_ips.failure(attempt) is None
