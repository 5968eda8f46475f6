"""Tell kubefort-vip for which Service addresses this host can forward traffic, without asking the API.

A host can if kube-proxy has rules for the address, and with externalTrafficPolicy Local only while kube-proxy's health
check for the Service counts a local endpoint. If the agent stops, kubefort-vip keeps the last answer, but prefers hosts
with a current one for Local Services. While kube-proxy or a listing of its rules is slow, the last answer stays too.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Collection

import msgspec
import structlog
from kubefort.errors import KubefortError
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import holds_service_addresses
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import vip_services
from kubefort.model.network.vip_services import Forwarding
from kubefort.system import files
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
    return {first or second for first, second in _DESTINATION.findall(listing)}


async def programmed(mode: str, addresses: Collection[str]) -> set[str]:
    """Return the addresses for which kube-proxy has rules. Raises CommandFailed if that cannot be found out."""
    missing = set(addresses)
    if mode == "none":  # The replacement of kube-proxy is unknown.
        return missing
    for ipv6 in (False, True):
        for argv in listings(mode, ipv6=ipv6):
            if any((":" in address) == ipv6 for address in missing):
                output = await run(*argv, check=False)  # It also fails if kube-proxy has not created the chain.
                if output.code == _XTABLES_BUSY or output.code < 0:
                    raise CommandFailed(argv, output.code, "", output.stderr)
                missing -= destinations(output.stdout)
    return set(addresses) - missing


async def has_endpoint(address: str, port: int) -> bool | None:
    """Ask kube-proxy whether a Service has a ready endpoint on this host. Return None without a valid answer."""
    try:
        reader, writer = await asyncio.open_connection(address, port)
        try:
            writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
            data = b""
            while len(data) < 8192 and (chunk := await reader.read(4096)):
                data += chunk
        finally:
            writer.close()
        # Not the status code: it is also 503 if kube-proxy is behind with other Services.
        return msgspec.json.decode(data.partition(b"\r\n\r\n")[2], type=_Health).local_endpoints > 0
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None


class ForwardingWatcher(HostWatcher):
    """Keeps the Forwarding file of kubefort-vip up to date. kubefort-vip notices a file that is not."""

    name = "service-forwarding"
    interval_s = 2 * INTERVAL_S
    deadline_s = 30.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._path = self._host.path(vip_services.FORWARDING_PATH)
        self._ports: dict[str, int] = {}
        self._given: object = None
        self._programmed: set[str] | None = None
        self._rules_at = self._delay = self._touch_at = 0.0
        self._listing: asyncio.Task[None] | None = None
        self._questions: dict[int, asyncio.Task[bool | None]] = {}
        self._connections = asyncio.Semaphore(_MAX_CONNECTIONS)

    async def check(self) -> None:
        if (spec := self._spec()) is not None and holds_service_addresses(spec):
            await self.poll(spec)
            checks_s = sum(map(bool, self._ports.values())) * _PER_HEALTH_CHECK_S
            self.interval_s = max(INTERVAL_S, min(checks_s, spec.cluster.failover.reset_after_seconds / 5))

    async def poll(self, spec: NodeSpec) -> None:
        """Check once. Write the file if the answer has changed, and otherwise touch it."""
        if spec.service_addresses != self._given:
            ports = {canonical(address.address): address.health_check_node_port for address in spec.service_addresses}
            if ports.keys() - self._ports.keys():
                self._rules_at = self._delay = 0.0
            self._given = spec.service_addresses
            self._ports = ports
        before = vip_services.load_forwarding(self._path)
        known = before.ready | before.unsure
        await self._follow_rules(proxy_mode(spec.cluster))
        addresses = (known if self._programmed is None else self._programmed) & self._ports.keys()
        answers = {0: True, **await self._answers(spec, {self._ports[address] for address in addresses} - {0})}
        late = {address for address in addresses if self._ports[address] not in answers}
        # kube-proxy does not answer while it restarts, but its rules keep working.
        unanswered = {each for each in addresses - late if answers[self._ports[each]] is None}
        result = Forwarding(
            ready=before.ready & late | {address for address in addresses if answers.get(self._ports[address])},
            unsure=before.unsure & late | known & unanswered,
        )
        if not self._path.parent.is_dir():  # systemd creates it for kubefort-vip.
            return
        if result != before or not self._path.exists():
            files.write(self._path, msgspec.json.encode(result), 0o600)
        elif time.monotonic() >= self._touch_at:
            self._touch_at = time.monotonic() + spec.cluster.failover.reset_after_seconds / 10
            self._path.touch()

    async def _answers(self, spec: NodeSpec, ports: set[int]) -> dict[int, bool | None]:
        """Ask kube-proxy on each port that has no open question, and return the answers that have arrived."""
        for port in self._questions.keys() - ports:
            self._questions.pop(port).cancel()
        for port in ports - self._questions.keys():
            self._questions[port] = asyncio.ensure_future(self._ask(spec, port))
        if self._questions:
            await asyncio.wait(self._questions.values(), timeout=_WAIT_S)
        return {port: self._questions.pop(port).result() for port in ports if self._questions[port].done()}

    async def _ask(self, spec: NodeSpec, port: int) -> bool | None:
        async def ask() -> bool | None:
            async with self._connections:
                answer = await has_endpoint(spec.node.address, port)
                # In nftables mode or with nodePortAddresses, kube-proxy listens only in the IP families of the Service.
                second = spec.node.second_address
                return await has_endpoint(second, port) if answer is None and second else answer

        try:
            return await within(spec.cluster.failover.reset_after_seconds, ask())
        except TimeoutError:
            return None

    async def _follow_rules(self, mode: str) -> None:
        if self._listing is None and time.monotonic() >= self._rules_at:
            self._listing = asyncio.ensure_future(self._check_rules(mode))
        if self._listing is not None and (await asyncio.wait({self._listing}, timeout=_WAIT_S))[0]:
            finished = self._listing
            self._listing = None
            finished.result()

    async def _check_rules(self, mode: str) -> None:
        try:
            found = await programmed(mode, self._ports)
            # A listing can fail while the rules are being replaced. Give up an address only after a second look.
            if (self._programmed or set()) & self._ports.keys() - found:
                await asyncio.sleep(INTERVAL_S)
                found |= await programmed(mode, self._ports)
            self._programmed = found
        except KubefortError as error:
            _log.warning("cannot list the rules of kube-proxy", error=error.message)
        complete = self._programmed == set(self._ports)
        self._delay = 0.0 if complete else min(self._delay + INTERVAL_S / 2, _MISSING_RULES_INTERVAL_S)
        self._rules_at = time.monotonic() + (RULES_INTERVAL_S if complete else self._delay)
