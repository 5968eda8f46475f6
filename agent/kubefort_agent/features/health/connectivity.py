"""The agent's part of the connectivity check: it serves and connects from the network namespace of the check's pod.

The pod itself only sleeps, so the check needs no image but that of the sandbox.
"""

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

MESSAGE_BYTES = 12_000
"""The bytes that a connection sends and gets back: more than a jumbo frame, so that a wrong MTU shows."""
LOST_AFTER_RETRANSMISSIONS = 2
"""This many show that the path loses data, because the peer's kernel acknowledges it however slow the agent is."""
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
        """Trace packets to the kubelet, choose a free host port, or connect from a pod, as the request says."""
        if request.trace:
            rule = await _find_rule_blocking_kubelet(spec.node.address, request)
            return ConnectivityAnswer(cause=rule, busy=self._grace.is_busy())
        asks_for_free_port = not request.pod
        if asks_for_free_port:
            return ConnectivityAnswer(port=_free_port() or 0, busy=self._grace.is_busy())
        pod = self._find_pod(request.pod)
        if pod is None:
            return ConnectivityAnswer(skipped="containerd has no record of the pod's network")
        try:
            open_in_pod = functools.partial(attachments.open_socket, attachments.namespace_of(self._host, pod))
            await self._serve(pod, open_in_pod, request.token)
        except OSError as error:  # for example, the pod runs in a virtual machine of its own
            return ConnectivityAnswer(skipped=f"cannot listen in the pod's network namespace: {describe(error)}")
        return await self._try_targets(spec, request, pod, open_in_pod)

    def _find_pod(self, name: str) -> Attachment | None:
        """Look for a running pod only in the check's namespace, so that no other pod is ever entered."""
        for pod in attachments.running(self._host):
            if pod.namespace == NAMESPACE and pod.name == name:
                return pod
        return None

    async def _try_targets(
        self, spec: NodeSpec, request: ConnectivityRequest, pod: Attachment, open_in_pod: Open
    ) -> ConnectivityAnswer:
        """Connect to all targets, and look for the cause of failures on this host if the request asks for it."""
        pod_addresses = _pod_addresses(pod, request)
        should_explain = request.explain and bool(pod_addresses)
        dropping_rules: list[Check] = []
        async with contextlib.AsyncExitStack() as stack:
            if should_explain:
                trace = packet_loss.traced(pod_addresses, _destinations(pod, request))
                dropping_rules = await stack.enter_async_context(trace)  # the trace adds to this list
            results = await asyncio.gather(
                *(_try_target(spec, request, target, pod, open_in_pod) for target in request.targets)
            )
        failures = tuple(failure for failure in results if failure is not None)

        cause = self._missing_proxy(spec, failures)
        if cause:
            # `dropped` marks a failure that a slow host cannot explain. Without kube-proxy, that is so for Services.
            failures = tuple(replace(failure, dropped=failure.step == "service") for failure in failures)
        elif dropping_rules:
            cause = dropping_rules[0]
        elif should_explain:
            subnets = spec.cluster.pod_subnets if spec.cluster.pod_network == "routed" else ()
            cause = await packet_loss.find_cause(self._host, pod_addresses, subnets)
        return ConnectivityAnswer(failures=failures, cause=cause, busy=self._grace.is_busy())

    def _missing_proxy(self, spec: NodeSpec, failures: tuple[Failure, ...]) -> Check | None:
        """Return kube-proxy as the cause if pods are reached but the Service is not, and kube-proxy does not run."""
        steps = {failure.step for failure in failures}
        if "pod" in steps or "service" not in steps or proxy_mode(spec.cluster) == "none":
            return None
        return None if processes.named(PROXY, self._host.root) else Check("Proxy", "error", "kube-proxy does not run")

    async def _serve(self, pod: Attachment, open_in_pod: Open, token: str) -> None:
        """Run an echo server in the pod for SERVE_S, unless an earlier request has started one. Raises OSError."""

        async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._connections.append(writer)
            if len(self._connections) > MAX_CONNECTIONS:  # any pod can connect, and must not lock out the check
                self._connections.popleft().close()
            with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
                async with asyncio.timeout(MAX_SECONDS):
                    if await reader.readexactly(MESSAGE_BYTES) == _message(token):
                        writer.write(_message(token))

        if pod.sandbox in self._serving:
            return
        loop = asyncio.get_running_loop()
        for address in pod.addresses:
            with contextlib.ExitStack() as on_error:
                listener = on_error.enter_context(open_in_pod(_family(str(address)), socket.SOCK_STREAM))
                listener.bind((str(address.ip), POD_PORT))
                server = await asyncio.start_server(echo, sock=listener)
                loop.call_later(SERVE_S, server.close)
                on_error.pop_all()
        self._serving.add(pod.sandbox)
        loop.call_later(SERVE_S, self._serving.discard, pod.sandbox)


def _pod_addresses(pod: Attachment, request: ConnectivityRequest) -> list[str]:
    """Return the addresses of the local pod in the IP family that is checked, and then those of the other pods."""
    # A host port is at a node's address, which may be of the other family.
    in_cluster = [target.address for target in request.targets if target.step != "host-port"]
    version = 6 if in_cluster and ":" in in_cluster[0] else 4
    local = [str(address.ip) for address in pod.addresses if address.version == version]
    peers = [target.address for target in request.targets if target.step == "pod"]
    return local + peers


def _destinations(pod: Attachment, request: ConnectivityRequest) -> list[packet_loss.TracedDestination]:
    destinations = [packet_loss.TracedDestination(target.address, "tcp", target.port) for target in request.targets]
    if pod.nameservers:
        destinations.append(packet_loss.TracedDestination(pod.nameservers[0], "udp", dns.PORT))
    return destinations


async def _find_rule_blocking_kubelet(node_address: str, request: ConnectivityRequest) -> Check | None:
    """Watch the packets from the addresses in `request.trace` to the kubelet, and return a rule that drops one."""
    sources = [address for address in request.trace if _family(address) == _family(node_address)]
    if not sources:
        return None
    kubelet = packet_loss.TracedDestination(node_address, "tcp", KUBELET_PORT)
    async with packet_loss.traced(sources, [kubelet], "kubelet") as rules:
        await asyncio.sleep(min(request.seconds, MAX_SECONDS))
    return rules[0] if rules else None


async def _try_target(
    spec: NodeSpec, request: ConnectivityRequest, target: ConnectivityTarget, pod: Attachment, open_in_pod: Open
) -> Failure | None:
    """Look up the Service's name or exchange a message, depending on the target's step. Return None on success."""
    if target.step == "dns":
        if not pod.nameservers or not pod.searches:
            return Failure("dns", "", "the kubelet has given the pod no nameserver or no search domain")
        name = f"{request.service}.{pod.searches[0]}"
        subject = f"query for {name} to {host_port(pod.nameservers[0], dns.PORT)}"
        attempt = functools.partial(cluster_ips.look_up, pod.nameservers[0], name, target.address, open_in_pod)
    else:
        # This node's own host port is tried from the host, and everything else from the pod.
        is_own_host_port = target.step == "host-port" and target.node == spec.node.name
        open_socket = socket.socket if is_own_host_port else open_in_pod
        subject = host_port(target.address, target.port)
        attempt = functools.partial(_exchange, open_socket, target, request.token)

    seconds = min(request.seconds, MAX_SECONDS)
    error = await cluster_ips.failure(attempt, seconds)
    if error is None:
        return None
    # A slow agent explains a refused connection or a missing echo, but not packets that the network loses.
    is_dropped = target.step == "pod" and isinstance(error, OSError) and error.errno != errno.ECONNREFUSED
    return Failure(target.step, target.node, f"{subject}: {cluster_ips.describe_error(error, seconds)}", is_dropped)


async def _exchange(open_socket: Open, target: ConnectivityTarget, token: str) -> None:
    """Send the message to a target, and expect it back.

    Raises OSError if the connection does not open or its data is lost, and InvalidInput if no echo arrives.
    """
    loop = asyncio.get_running_loop()
    received = b""
    with open_socket(_family(target.address), socket.SOCK_STREAM) as connection:
        connection.setblocking(False)  # noqa: FBT003 - it takes no keyword
        await loop.sock_connect(connection, (target.address, target.port))
        with contextlib.suppress(OSError):
            async with asyncio.timeout(1.0):
                await loop.sock_sendall(connection, _message(token))
                while len(received) < MESSAGE_BYTES:
                    chunk = await loop.sock_recv(connection, MESSAGE_BYTES)
                    if not chunk:
                        break
                    received += chunk
        is_lost = _retransmissions(connection) >= LOST_AFTER_RETRANSMISSIONS
    if received != _message(token):
        message = (
            f"the connection opens, but {MESSAGE_BYTES} bytes do not pass, as if an MTU on the path were too small"
        )
        raise OSError(message) if is_lost else InvalidInput(message)


def _retransmissions(connection: socket.socket) -> int:
    """Return how often the oldest unacknowledged data has timed out: `tcpi_retransmits` in linux/tcp.h."""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)[2]


def _message(token: str) -> bytes:
    return token.encode().ljust(MESSAGE_BYTES)[:MESSAGE_BYTES]


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _free_port() -> int | None:
    """Return a port on which no process listens, or None. A host port would take that process's connections."""
    dual_stack = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual_stack else socket.AF_INET
    for port in random.sample(HOST_PORTS, 10):
        with contextlib.suppress(OSError), socket.create_server(("", port), family=family, dualstack_ipv6=dual_stack):
            return port
    return None


async def pods_reach_dns(host: Host, spec: NodeSpec) -> bool:
    """Return whether one of a few running pods gets any answer from cluster DNS. True if the host has no pod.

    A network policy can also be the cause, so this only asks the coordinator for a connectivity check.
    """
    pods = [pod for pod in attachments.running(host) if pod.namespace != NAMESPACE]
    if not pods or spec.cluster.dns == "none":
        return True
    system_pods_first = sorted(pods, key=lambda pod: pod.namespace != "kube-system")
    sample = system_pods_first[:SAMPLED_PODS]
    dns_service, node_cache = dns_servers(spec.cluster)
    server = node_cache or dns_service
    name = f"kubernetes.default.svc.{spec.cluster.domain}"

    async def attempt() -> None:
        namespace = attachments.namespace_of(host, random.choice(sample))  # noqa: S311 - not a secret
        # A wrong answer counts as an answer. The check from the host reports it.
        with contextlib.suppress(InvalidInput):
            open_in_pod = functools.partial(attachments.open_socket, namespace)
            await cluster_ips.look_up(server, name, service_address(spec.cluster, 1), open_in_pod)

    return await cluster_ips.failure(attempt) is None
