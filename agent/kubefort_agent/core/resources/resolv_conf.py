"""The resolv.conf that the kubelet gives to CoreDNS and to other pods that do not use cluster DNS."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, replace
from pathlib import Path

from kubefort.kubeadm.addresses import parse_address
from kubefort.system import files
from kubefort.system.paths import CONFIG

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import before, difference
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.system.host import Host

PATH = CONFIG / "resolv.conf"

SOURCES = (
    Path("/etc/resolv.conf"),
    Path("/run/systemd/resolve/resolv.conf"),
    Path("/run/NetworkManager/no-stub-resolv.conf"),
    Path("/run/dnsmasq/resolv.conf"),
)
"""The host's file, then the files in which local caches list their upstream servers."""

MAX_SERVERS = 3
"""Resolvers ignore further servers, and the kubelet records a warning for every pod."""

_MAX_BYTES = 65536
_FALLBACK = "#kubefort-fallback"
"""The line that marks a copy for a host that lists no name server that pods can reach."""


@dataclass(frozen=True)
class PodResolvConf(Resource):
    """A copy of the first of SOURCES that has a server that pods can use, without the servers that they cannot use.

    The copy follows the host's file. The kubelet reads it for each new pod, so no restart is needed.

    Attributes:
        fallback: The host's address, for a host that has never had a usable server. A resolver may listen there.
        cluster_dns: The addresses of the cluster DNS, to which CoreDNS must not forward.
        families: The IP versions of the pods' addresses.
    """

    fallback: str
    cluster_dns: tuple[str, ...]
    families: tuple[int, ...] = (4, 6)
    key = f"file {PATH}"
    watched = (PATH, SOURCES[0])

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(PATH), PATH, self._content(host), 0o644)

    async def apply(self, host: Host) -> None:
        files.write(host.path(PATH), self._content(host), 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (before(host, PATH),)

    def upstream(self, host: Host) -> tuple[list[str], list[str]]:
        """Return the servers for pods and the other lines of their source, or nothing if the host has none."""
        # The copy itself comes last: at boot DHCP may finish after pods start, and pods keep their first settings.
        for source in (*SOURCES, PATH):
            servers, others = parse(host.path(source))
            if usable := self.usable(servers):
                return usable, others
        return [], []

    def usable(self, servers: list[str]) -> list[str]:
        """Return those of the servers that pods can use."""
        return [server for server in servers if self._is_usable(server)][:MAX_SERVERS]

    def _content(self, host: Host) -> bytes:
        usable, others = self.upstream(host)
        if not usable:
            # Pods in the host's network read the copy too, and reach the servers of the other IP family.
            usable = [self.fallback, *replace(self, families=(4, 6)).upstream(host)[0]][:MAX_SERVERS]
            others = [*parse(host.path(SOURCES[0]))[1], "options timeout:1 attempts:1", _FALLBACK]
        lines = (*(f"nameserver {each}" for each in usable), *others)
        return "".join(f"{line}\n" for line in lines).encode()

    def _is_usable(self, server: str) -> bool:
        """In a pod, a loopback or unspecified address is the pod itself, and the host's links do not exist."""
        address = parse_address(server)
        if address is None:
            return False
        if isinstance(address, ipaddress.IPv6Address):
            if address.is_link_local or address.scope_id:  # IPv4 link-local is routed: clouds serve DNS there
                return False
            address = address.ipv4_mapped or address
        is_own = address.is_loopback or address.is_unspecified or str(address) in self.cluster_dns
        return address.version in self.families and not is_own


def parse(path: Path) -> tuple[list[str], list[str]]:
    """Return the distinct servers, and the search, domain and options lines. A copy with the fallback has none."""
    try:
        with path.open(errors="replace") as file:
            lines = file.read(_MAX_BYTES).splitlines()
    except OSError:
        return [], []
    rows = [] if _FALLBACK in lines else [line.replace(";", "#").partition("#")[0].split() for line in lines]
    rows = [row for row in rows if len(row) > 1]
    servers = dict.fromkeys(row[1] for row in rows if row[0] == "nameserver")
    return list(servers), [" ".join(row) for row in rows if row[0] in ("search", "domain", "options")]
