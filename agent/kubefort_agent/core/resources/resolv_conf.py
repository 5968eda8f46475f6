"""The resolv.conf that the kubelet gives to CoreDNS and to other pods that do not use cluster DNS."""

import ipaddress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from kubefort.kubeadm.addresses import parse_address
from kubefort.system.paths import CONFIG

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, restore_step, write_generated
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


class ResolvConf(NamedTuple):
    """The name servers of a resolv.conf, and its search, domain and options lines."""

    servers: list[str]
    other_lines: list[str]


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
        write_generated(host, PATH, self._content(host))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, PATH),)

    def upstream(self, host: Host) -> ResolvConf:
        """Return the first source that has servers for pods, without its other servers. Empty if there is none."""
        # The copy itself comes last: at boot DHCP may finish after pods start, and pods keep their first settings.
        for source in (*SOURCES, PATH):
            settings = parse(host.path(source))
            if usable_servers := self.usable(settings.servers):
                return ResolvConf(usable_servers, settings.other_lines)
        return ResolvConf([], [])

    def usable(self, servers: list[str]) -> list[str]:
        """Return those of the servers that pods can use."""
        return [server for server in servers if self._is_usable(server)][:MAX_SERVERS]

    def _content(self, host: Host) -> bytes:
        settings = self.upstream(host)
        if not settings.servers:
            settings = self._fallback_settings(host)
        lines = [f"nameserver {server}" for server in settings.servers]
        lines += settings.other_lines
        return "".join(f"{line}\n" for line in lines).encode()

    def _fallback_settings(self, host: Host) -> ResolvConf:
        """Return the settings for a host that lists no server that pods can use."""
        # Pods in the host's network read the copy too, and can reach the servers of the other IP family.
        servers_of_any_family = replace(self, families=(4, 6)).upstream(host).servers
        servers = [self.fallback, *servers_of_any_family][:MAX_SERVERS]
        hosts_lines = parse(host.path(SOURCES[0])).other_lines
        return ResolvConf(servers, [*hosts_lines, "options timeout:1 attempts:1", _FALLBACK])

    def _is_usable(self, server: str) -> bool:
        """Return whether a pod can use a name server at this address."""
        address = parse_address(server)
        if address is None:
            return False
        if isinstance(address, ipaddress.IPv6Address):
            # The host's links do not exist in a pod. IPv4 link-local addresses are routed: clouds serve DNS there.
            if address.is_link_local or address.scope_id:
                return False
            address = address.ipv4_mapped or address
        is_pod_itself = address.is_loopback or address.is_unspecified
        is_cluster_dns = str(address) in self.cluster_dns
        return address.version in self.families and not is_pod_itself and not is_cluster_dns


def parse(path: Path) -> ResolvConf:
    """Read a resolv.conf. The result is empty if the file is unreadable, or is a copy with the fallback server."""
    try:
        with path.open(errors="replace") as file:
            lines = file.read(_MAX_BYTES).splitlines()
    except OSError:
        return ResolvConf([], [])
    if _FALLBACK in lines:
        return ResolvConf([], [])
    servers = []
    other_lines = []
    for line in lines:
        without_comment, _, _ = line.replace(";", "#").partition("#")
        match without_comment.split():
            case ["nameserver", server, *_]:
                servers.append(server)
            case ["search" | "domain" | "options" as keyword, *values] if values:
                other_lines.append(" ".join([keyword, *values]))
    return ResolvConf(list(dict.fromkeys(servers)), other_lines)
