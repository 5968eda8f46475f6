"""BIRD 2 or 3, the distribution's binary, as the BGP speaker of a host. It announces the routes in ANNOUNCE_TABLE.

It shares nothing with a routing daemon of the host's owner: it has its own unit, socket, port and kernel tables.
"""

import ipaddress
import zlib
from collections.abc import Iterator

from kubefort.config.bgp import setting_problems
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Node
from kubefort.model.network import bgp
from kubefort.model.network.bgp import YIELDING, Bgp, BgpPeer, Preference
from kubefort.model.settings import host_files

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.host_files import Insert, Part
from kubefort_agent.core.resources.required_binary import RequiredBinary
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.features.bgp.bird_config import BINARY, CONFIG, BirdConfig, SessionSource
from kubefort_agent.system.network.routes import PROTOCOL

ACCEPT_TABLE = bgp.ANNOUNCE_TABLE + 1
ACCEPT_RULES = (
    f"priority 32764 table main suppress_prefixlength 0 protocol {PROTOCOL}",  # wg-quick has the same rule
    f"priority 32765 table {ACCEPT_TABLE} protocol {PROTOCOL}",
)
"""Accepted routes come after the host's own routes, and before its default route. They are not in the main table,
because there the idle BIRD that Debian's package starts would delete them."""

# No one attribute ranks a route everywhere. The local preference does not leave an AS, and prepending is not possible
# inside one. The origin survives both, but counts only between paths of the same length. Five more hops outweigh the
# path to another rack in a five-stage fabric. 65535:0 is GRACEFUL_SHUTDOWN (RFC 8326).
_RANKS = (
    (Preference.LEAVING, 10, "bgp_local_pref = 0; bgp_origin = ORIGIN_INCOMPLETE; bgp_community.add((65535,0));"),
    (Preference.REDUCED, 5, "bgp_local_pref = 50; bgp_origin = ORIGIN_EGP;"),
    (YIELDING, 0, "bgp_origin = ORIGIN_EGP;"),
)

# The kernel reports changes at once; the scan only makes up for lost notifications. The preference keeps a peer's
# route to the same prefix from hiding the host's own.
_FAMILY = """
protocol kernel announce{version} {{
  kernel table {table};
  learn;
  scan time 10;
  ipv{version} {{ import all; export none; preference 250; }};
}}
"""
_STATIC = """
protocol static {name}{version} {{
  ipv{version};
  route {network} blackhole;
}}
"""
_ACCEPT = """
ipv{version} table accepted{version};
protocol pipe copy{version} {{
  table master{version};
  peer table accepted{version};
  import none;
  export where source = RTS_BGP;
}}
protocol kernel accept{version} {{
  kernel table {table};
  merge paths;
  ipv{version} {{ table accepted{version}; import none; export all; }};
}}
"""
_BFD = """
protocol bfd {name} {{
  accept {kinds};
  interface "*" {{ interval {interval} ms; multiplier {multiplier}; }};
  multihop {{ interval {interval} ms; multiplier {multiplier}; }};
}}
"""
# A default route, also one in two halves, could cut the host off. So could a route from a multihop peer: BIRD does not
# know the host's routes, and would make it an unreachable route.
_IMPORT = "import where net.len >= 8; import limit 10000 action block;"

# By default, BIRD waits for minutes after an error, and a router keeps the routes of a host that has gone silent.
_PEER = """
protocol bgp {name} {{
  local port {port} as {local_as};
  neighbor {address} as {remote_as};
  {distance};
  hold time 9;
  connect delay time 1;
  connect retry time 2;
  error wait time 1, 2;
  graceful restart off;
  long lived graceful restart off;
  ipv{version} {{
    {imports}
    next hop self;
    export filter {{
      if source != RTS_INHERIT && source != RTS_STATIC then reject;
      bgp_origin = ORIGIN_IGP;
{statements}
      accept;
    }};
  }};
"""

# Real-time scheduling keeps BFD on time on a busy host. CPUSchedulingPolicy would fail the unit if the host denies it;
# the weight counts then. BIRD parses packets from the network, so it sees no file but its configuration.
_UNIT = f"""\
[Unit]
Description=BGP announcements with BIRD (Kubefort)
After=network.target
Before=kubefort-vip.service kubelet.service
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={BINARY} -f -c {CONFIG} -s {bgp.CONTROL_SOCKET}
ExecStartPost=-+chrt --all-tasks --rr --pid 40 $MAINPID
{{rules}}Restart=always
RestartSec=1
TimeoutStopSec=5
RuntimeDirectory={bgp.CONTROL_SOCKET.parent.name}
RuntimeDirectoryMode=0700
OOMScoreAdjust=-900
CPUWeight=1000
LimitRTTIME=5s

CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=yes
TemporaryFileSystem=/etc:ro /run:ro /var:ro
BindReadOnlyPaths={CONFIG.parent}
PrivateDevices=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
LockPersonality=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
UMask=0077

[Install]
WantedBy=multi-user.target
"""


def resources(context: Context) -> Iterator[Resource]:
    """Yield BIRD's configuration and unit if the host has a peer. The passwords must have been fetched before."""
    spec = context.spec
    settings = spec.cluster.bgp
    if settings is None:
        return
    peers = settings.peers_of(spec.node)
    if not peers:
        return
    # An operator who ignores the preflight check BGP also accepts other routing daemons.
    ignores_clashes = any(name.lower() in ("bgp", "all") for name in spec.ignored_checks)
    yield RequiredBinary(BINARY, "bird2")
    yield BirdConfig(
        CONFIG, tuple(configuration(settings, spec.node)), is_generated=True, peers=() if ignores_clashes else peers
    )
    yield Unit(bgp.UNIT, unit(settings), restart_on=context.restarted(bgp.COMPONENT))


def unit(settings: Bgp) -> str:
    """Return the text of the unit file."""
    rule_commands = []
    if settings.accept_routes:
        for directive, verb in (("ExecStartPre", "add"), ("ExecStopPost", "delete")):
            for family in ("-4", "-6"):
                rule_commands += [f"{directive}=-ip {family} rule {verb} {rule}\n" for rule in ACCEPT_RULES]
    return _UNIT.format(rules="".join(rule_commands))


def configuration(settings: Bgp, node: Node) -> Iterator[str | Part]:
    """Yield the parts of bird.conf. Raises InvalidInput for an invalid setting, which could add directives."""
    for problem in setting_problems(settings):
        raise InvalidInput(f"cannot configure BIRD: {problem}")
    peers = settings.peers_of(node)
    yield "# Written by Kubefort from `bgp` in cluster.yaml.\n"
    yield "log stderr { info, remote, warning, error, auth, fatal, bug };\n"
    yield f"router id {router_id(node)};\n\nprotocol device {{}}\n"
    for version in sorted({ipaddress.ip_address(peer.address).version for peer in peers}):
        yield from _family_protocols(settings, node, version)
    bfd_kinds = {"multihop" if peer.multihop else "direct" for peer in peers if peer.bfd}
    if bfd_kinds:
        yield _BFD.format(
            name=bgp.BFD_PROTOCOL,
            # "accept direct;" or "accept multihop;" leaves the UDP port of the other kind free. "accept ;" takes both.
            kinds=bfd_kinds.pop() if len(bfd_kinds) == 1 else "",
            interval=settings.bfd.interval_ms,
            multiplier=settings.bfd.multiplier,
        )
    for peer in peers:
        yield from _session(settings, peer, node)


def _family_protocols(settings: Bgp, node: Node, version: int) -> Iterator[str]:
    """Yield the protocols of one IP version: those that provide the routes to announce, and those for accepted ones."""
    yield _FAMILY.format(version=version, table=bgp.ANNOUNCE_TABLE)
    if settings.announce_pod_ranges:
        for network in map(ipaddress.ip_network, node.pod_cidrs):
            if network.version == version:
                yield _STATIC.format(name="pods", version=version, network=network)
    if settings.announce_host_addresses:
        address = node.address_towards("::" if version == 6 else "0.0.0.0/0")
        if address:
            yield _STATIC.format(name="host", version=version, network=ipaddress.ip_network(address))
    if settings.accept_routes:
        yield _ACCEPT.format(version=version, table=ACCEPT_TABLE)


def router_id(node: Node) -> ipaddress.IPv4Address:
    """Return the host's IPv4 address, or else a number derived from its name. It must not be 0 (RFC 6286)."""
    if address := node.address_towards("0.0.0.0/0"):
        return ipaddress.IPv4Address(address)
    return ipaddress.IPv4Address(zlib.crc32(node.name.encode()) or 1)


def _session(settings: Bgp, peer: BgpPeer, node: Node) -> Iterator[str | Part]:
    address = ipaddress.ip_address(peer.address)
    local_as = peer.local_as or settings.local_as
    imports = _IMPORT if settings.accept_routes and not peer.multihop else "import none;"
    statements = "\n".join(f"      {line}" for line in _filter_statements(settings, local_as, peer.remote_as))
    yield _PEER.format(
        name=peer.protocol,
        port=bgp.LISTEN_PORT,
        local_as=local_as,
        address=address,
        remote_as=peer.remote_as,
        distance=f"multihop {peer.multihop}" if peer.multihop else "direct",
        version=address.version,
        imports=imports,
        statements=statements,
    )
    yield SessionSource(peer, node.address_towards(peer.address))
    if peer.password_file:
        yield '  password "'
        yield Insert(host_files.secret_name(peer.password_file), "bgp")
        yield '";\n'
    yield "}\n"


def _filter_statements(settings: Bgp, local_as: int, remote_as: int) -> Iterator[str]:
    """Yield the export filter's lines that add the communities, and that rank a route by its kernel metric."""
    for community in settings.communities:
        numbers = [str(int(part)) for part in community.split(":")]
        attribute = "bgp_community" if len(numbers) == 2 else "bgp_large_community"
        yield f"{attribute}.add(({','.join(numbers)}));"
    is_external_peer = local_as != remote_as
    for metric, extra_hops, statements in _RANKS:
        yield f"if source = RTS_INHERIT && krt_metric = {int(metric)} then {{"
        yield f"  {statements}"
        if extra_hops and is_external_peer:
            yield "  " + " ".join([f"bgp_path.prepend({local_as});"] * extra_hops)
        yield "}"
