"""The routed pod network as a shell script and a unit, for a host that loses its agent."""

import ipaddress
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.tunnel import DEVICE, PORT, VNI
from kubefort.model.settings.cluster import Cluster
from kubefort.system import file_status, files, paths

from kubefort_agent.core.components.network import pod_routes
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.route import RouteChanges, format_destination
from kubefort_agent.system import Host
from kubefort_agent.system.network import firewall, tunnel_filter
from kubefort_agent.system.network.routes import PROTOCOL
from kubefort_agent.system.network.tunnel import Tunnel, mac
from kubefort_agent.system.systemd import UNITS

UNIT = "kubefort-pod-routes.service"
_UNIT_PATH = UNITS / UNIT
_LINK = UNITS / "multi-user.target.wants" / UNIT
_PATHS = (_LINK, _UNIT_PATH, paths.POD_ROUTES_SCRIPT)

_UNIT_TEXT = f"""\
[Unit]
Description=Routes to the pods of other nodes
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
# Not oneshot: a route that keeps failing must not hold up the boot.
Type=exec
RemainAfterExit=yes
ExecStart=/bin/sh {paths.POD_ROUTES_SCRIPT}
Restart=on-failure
RestartSec=3

[Install]
WantedBy=multi-user.target
"""

_SCRIPT_HEADER = f"""\
#!/bin/sh
# The pod network of this node, as Kubefort left it. {UNIT} runs this script at boot.
# After an edit, run: systemctl restart {UNIT}
PATH=/usr/sbin:/usr/bin:/sbin:/bin
failed=0
"""
_OR_FAIL = "|| failed=1"
"""One route that fails must not keep the others from being added."""


async def save(host: Host, spec: NodeSpec) -> bool:
    """Write the script and its unit, and enable the unit. Return False if the host needs no routes.

    It does not call systemd. Raises KubefortError if the host does not know all routes.
    """
    resource = pod_routes(spec)
    if resource is None:
        return False
    routes = await resource.all_routes(host)
    if not routes.has_table:
        raise KubefortError(
            f"cannot save the pod routes: {paths.ROUTES} is missing or damaged",
            "let the agent connect to the coordinator, which sends them again",
        )
    files.write(host.path(paths.POD_ROUTES_SCRIPT), script(spec.cluster, routes))
    files.write(host.path(_UNIT_PATH), _UNIT_TEXT)
    files.link(host.path(_LINK), str(_UNIT_PATH))
    return True


def script(cluster: Cluster, routes: RouteChanges) -> str:
    """Return a script that sets up the routes, the tunnel and source NAT. Running it again changes nothing."""
    lines = [_SCRIPT_HEADER]
    lines.append("# Forward the traffic of pods, and masquerade what leaves the pod network.")
    lines += _masquerade_commands(cluster)
    if routes.tunnel is not None:
        lines.append("\n# The tunnel to nodes that are not neighbors. Its filter must exist before its port opens.")
        lines += _tunnel_commands(routes.tunnel)
    lines.append("\n# One route for each other node: its pod range, and its address.")
    lines += _route_commands(routes.direct, tunneled=False)
    lines += _route_commands(routes.tunneled, tunneled=True)
    lines.append('\nexit "$failed"\n')
    return "\n".join(lines)


def _masquerade_commands(cluster: Cluster) -> Iterator[str]:
    for binary, chains in firewall.rules(cluster.pod_subnets, cluster.service_subnets).items():
        for table, parent, chain in firewall.JUMPS:
            yield f"{binary}-restore -w --noflush <<'EOF' {_OR_FAIL}"
            yield from (f"*{table}", f":{chain} - [0:0]", *chains[chain], "COMMIT", "EOF")
            yield f"{binary} -w -t {table} -C {parent} -j {chain} 2>/dev/null ||"
            yield f"    {binary} -w -t {table} -I {parent} -j {chain} {_OR_FAIL}"


def _tunnel_commands(tunnel: Tunnel) -> Iterator[str]:
    # Without its filter, the tunnel would let anyone send packets into the pod network.
    yield "nft -f - <<'EOF' || exit 1"
    rules = tunnel_filter.script(tunnel.local, sorted(tunnel.hosts), tunnel.subnets, snat=tunnel.is_on_loopback)
    yield f"{rules}EOF"
    local = ipaddress.ip_address(tunnel.local)
    yield f"ip link show {DEVICE} >/dev/null 2>&1 ||"
    yield f"    ip link add {DEVICE} address {mac(tunnel.local).hex(':')} \\"
    yield f"        type vxlan id {VNI} dstport {PORT} nolearning local {local} {_OR_FAIL}"
    mtu = f" mtu {tunnel.mtu}" if tunnel.mtu else ""
    yield f"ip link set {DEVICE}{mtu} up {_OR_FAIL}"
    for cidr in tunnel.cidrs:
        address = ipaddress.ip_network(cidr).network_address + 1
        options = " nodad" if address.version == 6 else ""
        yield f"ip address replace {address} dev {DEVICE}{options} {_OR_FAIL}"
    for hop, host_address in sorted(tunnel.hops.items()):
        host_mac = mac(host_address).hex(":")
        yield f"bridge fdb replace {host_mac} dev {DEVICE} dst {ipaddress.ip_address(host_address)} {_OR_FAIL}"
        yield f"ip neighbor replace {ipaddress.ip_address(hop)} lladdr {host_mac} dev {DEVICE} {_OR_FAIL}"


def _route_commands(gateways: Mapping[bytes, bytes], *, tunneled: bool) -> Iterator[str]:
    for destination, packed_gateway in sorted(gateways.items()):
        gateway = ipaddress.ip_address(packed_gateway)
        # With Kubefort's protocol number, an agent that returns can correct or remove the route.
        words = ["ip", "route", "replace", format_destination(destination), "via", str(gateway), "proto", str(PROTOCOL)]
        if tunneled:
            words += ["dev", DEVICE]
        if tunneled and gateway.version == 4:
            words.append("onlink")
        yield f"{shlex.join(words)} {_OR_FAIL}"


@dataclass(frozen=True)
class NoSavedRoutes(Resource):
    """The absence of the script and its unit. Once an agent keeps the routes again, they would bring back old ones."""

    key = "saved pod routes"
    check_interval_s = 600.0

    async def diff(self, host: Host) -> tuple[str, ...]:
        return tuple(f"{path}: is no longer needed" for path in _PATHS if file_status.is_taken(host.path(path)))

    async def apply(self, host: Host) -> None:
        await host.systemd.stop(UNIT)  # this removes no route, and ends the retries of a script that fails
        for path in _PATHS:
            files.remove(host.path(path))
        await host.systemd.reload()
