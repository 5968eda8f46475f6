"""DNS names, and the TLS handshakes with which the coordinator checks an address of the API."""

import socket
import ssl
from types import SimpleNamespace
from typing import Any

from kubefort.kubeadm.certificates import certificate
from kubefort.model.hosts.spec import NodeSpec

from tests.explore.cluster import SimulatedCluster


class Endpoints:
    """Serves the addresses, ports and certificates that the hosts have applied.

    Attributes:
        dns: A name → its address.
        handshakes: The address of each handshake, and the name that the client has asked for.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.dns: dict[str, str] = {}
        self.handshakes: list[tuple[str, str | None]] = []
        self._cluster, self._open_plain = cluster, cluster.simulation._open_connection
        cluster.replace("asyncio.open_connection", self._open)
        cluster.replace("tests.explore.loop.Loop.getaddrinfo", self._resolve)

    def serves(self, address: str, name: str | None, port: int = 6443) -> bool:
        """Return whether an address leads to API servers, and only to those with a certificate for `name`."""
        servers = self._servers(address, port)
        return bool(servers) and (name is None or all(_is_valid_for(spec, name) for spec in servers))

    def _servers(self, address: str, port: int) -> list[NodeSpec]:
        address = self.dns.get(address, address)
        planes = [host.applied for host in self._cluster.hosts if host.applied and host.applied.serves_api]
        is_virtual = all(address in [vip.address for vip in spec.vips] for spec in planes)
        reached = [spec for spec in planes if is_virtual or spec.node.address == address]
        return [spec for spec in reached if port == 6443 or (spec.balancer and spec.balancer.port == port)]

    async def _resolve(self, name: str, *_: object, **__: object) -> list[Any]:
        if name[0].isalpha() and name not in self.dns:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (self.dns.get(name, name), 0))]

    async def _open(self, address: str, port: int, **options: Any) -> Any:
        if "ssl" not in options:
            return await self._open_plain(address, port)
        self.handshakes.append((address, options["server_hostname"]))
        if not self._servers(address, port):
            raise ConnectionRefusedError
        if not self.serves(address, options["server_hostname"], port):
            raise ssl.SSLCertVerificationError
        return None, SimpleNamespace(transport=SimpleNamespace(abort=bool))


def _is_valid_for(spec: NodeSpec, name: str) -> bool:
    served = certificate("apiserver", spec.cluster, spec.node, spec.peers)
    assert served is not None
    wildcard = f"*.{name.partition('.')[2]}"
    return name in served.ip_addresses or name in served.dns_names or wildcard in served.dns_names
