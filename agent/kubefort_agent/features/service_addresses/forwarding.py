"""Tell kubefort-vip for which Service addresses this host can forward traffic, without asking the API.

A host can if kube-proxy has rules for the address, and with externalTrafficPolicy Local only while kube-proxy's health
check for the Service counts a local endpoint. If the agent stops, kubefort-vip keeps the last answer, but prefers hosts
with a current one for Local Services. While kube-proxy or a listing of its rules is slow, the last answer stays too.
"""

import asyncio
import re
import time
from collections.abc import Collection, Mapping

import msgspec
import structlog
from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import holds_service_addresses
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import vip_services
from kubefort.model.network.vip_services import Forwarding
from kubefort.system import file_status, files
from kubefort.system.http import Exchange
from kubefort.system.process import CommandFailed, run
from kubefort.system.retry import within

from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.service_addresses.resources import canonical

INTERVAL_S = 0.5
RULES_INTERVAL_S = 30.0
"""How often rules that were all there are checked again. Missing rules are checked at growing intervals up to 5 s."""
_MISSING_RULES_INTERVAL_S = 5.0
_PER_HEALTH_CHECK_S = 0.02
_WAIT_S = 0.25
"""How long a check waits for answers. A later check uses those that come after that."""
_MAX_CONNECTIONS = 64
_MAX_RESPONSE_BYTES = 8192
_XTABLES_BUSY = 4
"""The exit code of iptables if another process holds its lock, or keeps changing the rules."""
_DESTINATION = re.compile(r"(?:-d |inet6? )([0-9a-f.:]+)/(?:32|128)\b|([0-9a-f.:]+) \. (?:tcp|udp|sctp) \. ")

_log = structlog.get_logger()


class _Health(msgspec.Struct, rename="camel"):
    local_endpoints: int


def listings(mode: str, *, ipv6: bool) -> list[tuple[str, ...]]:
    """Return the commands that show kube-proxy's rules: for Services with endpoints, and for those without."""
    if mode == "ipvs":
        return [("ip", "-6" if ipv6 else "-4", "-oneline", "address", "show", "dev", "kube-ipvs0")]
    if mode == "nftables":
        table = ("ip6" if ipv6 else "ip", "kube-proxy")
        return [("nft", "list", "map", *table, name) for name in ("service-ips", "no-endpoint-services")]
    chains = (("nat", "KUBE-SERVICES"), ("filter", "KUBE-EXTERNAL-SERVICES"))
    return [("ip6tables" if ipv6 else "iptables", "-w", "5", "-t", table, "-S", chain) for table, chain in chains]


def destinations(listing: str) -> set[str]:
    """Return the addresses for which the output of one of the `listings` has a rule."""
    return {from_cidr or from_nft_map for from_cidr, from_nft_map in _DESTINATION.findall(listing)}


async def programmed(mode: str, addresses: Collection[str]) -> set[str]:
    """Return the addresses for which kube-proxy has rules. Raises CommandFailed if that cannot be found out."""
    if mode == "none":  # The replacement of kube-proxy is unknown, so assume that it has rules for all.
        return set(addresses)
    missing = set(addresses)
    for ipv6 in (False, True):
        for argv in listings(mode, ipv6=ipv6):
            is_any_missing_in_family = any((":" in address) == ipv6 for address in missing)
            if not is_any_missing_in_family:
                break
            # The command also fails if kube-proxy has not created the chain, which only means that there are no rules.
            output = await run(*argv, check=False)
            was_killed = output.code < 0
            if output.code == _XTABLES_BUSY or was_killed:
                raise CommandFailed(argv, output.code, "", output.stderr)
            missing -= destinations(output.stdout)
    return set(addresses) - missing


async def has_endpoint(address: str, port: int) -> bool | None:
    """Ask kube-proxy whether a Service has a ready endpoint on this host. Return None without a valid answer."""
    try:
        response = await Exchange(f"http://{host_port(address, port)}", "/healthz").send_alone(_MAX_RESPONSE_BYTES)
        # Ignore the status code: it is also 503 if kube-proxy is behind with other Services.
        return msgspec.json.decode(response.body, type=_Health).local_endpoints > 0
    except Unavailable, msgspec.DecodeError, UnicodeDecodeError:
        return None


def _decide_forwarding(
    health_ports: Mapping[str, int | None], answers: Mapping[int, bool | None], previous: Forwarding
) -> Forwarding:
    """Decide which of the addresses that have rules are ready, and about which the host is unsure.

    `health_ports` has each address with its health check node port, or with None if it needs no local endpoint.
    `answers` says for each port whether the Service has a local endpoint: True, False, or None if kube-proxy gave
    no valid answer. A port is absent while its question is still open.
    """
    ready = set()
    unsure = set()
    for address, port in health_ports.items():
        if port is None or answers.get(port):
            ready.add(address)
        elif port not in answers:
            # kube-proxy is slow, so the last answer stays.
            if address in previous.ready:
                ready.add(address)
            if address in previous.unsure:
                unsure.add(address)
        elif answers[port] is None and (address in previous.ready or address in previous.unsure):
            # kube-proxy does not answer while it restarts, but its rules keep working.
            unsure.add(address)
    return Forwarding(ready=frozenset(ready), unsure=frozenset(unsure))


class ForwardingWatcher(HostWatcher):
    """Keeps the Forwarding file of kubefort-vip up to date. kubefort-vip notices a file that is not."""

    name = "service-forwarding"
    interval_s = 2 * INTERVAL_S
    deadline_s = 30.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._path = self._host.path(vip_services.FORWARDING_PATH)
        # Each Service address → its health check node port, or None unless its externalTrafficPolicy is Local.
        self._health_ports: dict[str, int | None] = {}
        self._addresses_in_spec: object = None
        # The addresses for which kube-proxy has rules. None until a listing has succeeded.
        self._programmed: set[str] | None = None
        self._rules_due_at = 0.0
        self._retry_delay_s = 0.0
        self._touch_due_at = 0.0
        self._listing: asyncio.Task[None] | None = None
        # Health check node port → the question to kube-proxy whose answer has not been used yet.
        self._questions: dict[int, asyncio.Task[bool | None]] = {}
        self._connections = asyncio.Semaphore(_MAX_CONNECTIONS)

    def is_needed(self, spec: NodeSpec) -> bool:
        return holds_service_addresses(spec)

    async def check(self) -> None:
        spec = self._spec()
        if spec is None or not holds_service_addresses(spec):
            return
        await self.poll(spec)
        # Poll less often with many health checks, but several times within the failover timeout.
        health_checks = sum(1 for port in self._health_ports.values() if port is not None)
        longest_interval_s = spec.cluster.failover.reset_after_seconds / 5
        self.interval_s = max(INTERVAL_S, min(health_checks * _PER_HEALTH_CHECK_S, longest_interval_s))

    async def poll(self, spec: NodeSpec) -> None:
        """Check once. Write the file if the answer has changed, and otherwise touch it."""
        self._update_addresses(spec)
        previous = vip_services.load_forwarding(self._path)
        await self._list_rules_if_due(proxy_mode(spec.cluster))
        # Until the rules have been listed, assume that they are as they were.
        with_rules = (previous.ready | previous.unsure) if self._programmed is None else self._programmed
        health_ports = {address: port for address, port in self._health_ports.items() if address in with_rules}
        answers = await self._collect_answers(spec, {port for port in health_ports.values() if port is not None})
        current = _decide_forwarding(health_ports, answers, previous)

        if not file_status.is_dir(self._path.parent):  # systemd creates it for kubefort-vip.
            return
        if current != previous or not file_status.exists(self._path):
            files.write(self._path, msgspec.json.encode(current), 0o600)
        elif time.monotonic() >= self._touch_due_at:  # shows kubefort-vip that the answer is still current
            self._touch_due_at = time.monotonic() + spec.cluster.failover.reset_after_seconds / 10
            self._path.touch()

    def _update_addresses(self, spec: NodeSpec) -> None:
        """Take the Service addresses from the spec. If one is new, a listing of the rules is due at once."""
        if spec.service_addresses == self._addresses_in_spec:
            return
        health_ports = {
            canonical(address.address): address.health_check_node_port or None for address in spec.service_addresses
        }
        if health_ports.keys() - self._health_ports.keys():
            self._rules_due_at = 0.0
            self._retry_delay_s = 0.0
        self._addresses_in_spec = spec.service_addresses
        self._health_ports = health_ports

    async def _collect_answers(self, spec: NodeSpec, ports: set[int]) -> dict[int, bool | None]:
        """Ask kube-proxy on each port that has no open question, and return the answers that have arrived."""
        for port in self._questions.keys() - ports:
            self._questions.pop(port).cancel()
        for port in ports - self._questions.keys():
            self._questions[port] = asyncio.ensure_future(self._ask(spec, port))
        if self._questions:
            await asyncio.wait(self._questions.values(), timeout=_WAIT_S)
        answers = {}
        for port in ports:
            if self._questions[port].done():
                answers[port] = self._questions.pop(port).result()
        return answers

    async def _ask(self, spec: NodeSpec, port: int) -> bool | None:
        async def ask() -> bool | None:
            async with self._connections:
                answer = await has_endpoint(spec.node.address, port)
                # In nftables mode or with nodePortAddresses, kube-proxy listens only in the IP families of the Service.
                if answer is None and spec.node.second_address:
                    return await has_endpoint(spec.node.second_address, port)
                return answer

        try:
            return await within(spec.cluster.failover.reset_after_seconds, ask())
        except TimeoutError:
            return None

    async def _list_rules_if_due(self, mode: str) -> None:
        """Start a listing of kube-proxy's rules if one is due, and wait briefly for the one that is running."""
        if self._listing is None and time.monotonic() >= self._rules_due_at:
            self._listing = asyncio.ensure_future(self._check_rules(mode))
        listing = self._listing
        if listing is None:
            return
        done, _ = await asyncio.wait({listing}, timeout=_WAIT_S)
        if done:
            self._listing = None
            listing.result()  # raises if the listing has failed

    async def _check_rules(self, mode: str) -> None:
        """Find out which addresses have rules, and schedule the next listing."""
        try:
            with_rules = await programmed(mode, self._health_ports)
            # A listing can fail while the rules are being replaced. Give up an address only after a second look.
            without_rules = self._health_ports.keys() - with_rules
            has_lost_rules = self._programmed is not None and not self._programmed.isdisjoint(without_rules)
            if has_lost_rules:
                await asyncio.sleep(INTERVAL_S)
                with_rules |= await programmed(mode, self._health_ports)
            self._programmed = with_rules
        except KubefortError as error:
            _log.warning("cannot list the rules of kube-proxy", error=error.message)

        if self._programmed == set(self._health_ports):
            self._retry_delay_s = 0.0
            self._rules_due_at = time.monotonic() + RULES_INTERVAL_S
        else:
            self._retry_delay_s = min(self._retry_delay_s + INTERVAL_S / 2, _MISSING_RULES_INTERVAL_S)
            self._rules_due_at = time.monotonic() + self._retry_delay_s
