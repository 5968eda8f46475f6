"""Give a lab three racks: a subnet each, behind routers that are network namespaces running FRR.

    this machine (the client) ── spine ─┬─ rack1 ── 10.N.1.0/24
                                        ├─ rack2 ── 10.N.2.0/24
                                        └─ rack3 ── 10.N.3.0/24

The client sends all of 10.N.0.0/16 to the spine, so it reaches every address in that range that a host announces.
A rack's router accepts BGP sessions from any host of its subnet that has HOST_AS and PASSWORD.
"""

import contextlib
import json
import os
import shutil
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tests.lab import machine, network
from tests.lab.shell import run, run_coded, until

RACKS = (1, 2, 3)
SPINE_AS = 65000
HOST_AS = 65010
PASSWORD = "lab-secret"
FRR = Path("/usr/lib/frr")
DAEMONS = ("zebra", "bfdd", "bgpd")
BUCKETS = 512

_RESILIENT = 1_000_000
"""The ID of the resilient group and of its routing table. FRR numbers its own groups from 1."""
_SYSCTLS = (
    "net.ipv4.ip_forward=1",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
    # Hash addresses, protocol and ports. Policy 1 would reuse the hash of the sender's socket, which a veth preserves.
    "net.ipv4.fib_multipath_hash_policy=3",
    "net.ipv4.fib_multipath_hash_fields=0x37",
)
_DROP_ALL_PACKETS = """
table inet dark {
    chain in { type filter hook prerouting priority 0; policy drop; }
    chain out { type filter hook output priority 0; policy drop; }
}
table arp dark { chain in { type filter hook input priority 0; policy drop; }; }
"""


@dataclass(frozen=True)
class Router:
    """The router of rack `number`, or the spine if that is 0. `prefix` is "10.N"."""

    lab: str
    prefix: str
    number: int

    @property
    def name(self) -> str:
        return f"rack{self.number}" if self.number else "spine"

    @property
    def namespace(self) -> str:
        return f"kflab-{self.lab}-{self.name}"

    @property
    def asn(self) -> int:
        return SPINE_AS + self.number

    @property
    def address(self) -> str:
        """The address that the rack's hosts, or the spine's client, use as their gateway."""
        return f"{self.prefix}.{self.number}.1"

    @property
    def subnet(self) -> str:
        return f"{self.prefix}.{self.number}.0/24"

    @property
    def uplink(self) -> str:
        """The address at which the spine reaches a rack's router."""
        return _link(self.prefix, self.number).rack_address

    def run(self, *argv: str | Path, stdin: str = "", check: bool = True) -> str:
        """Run a command in the router's network namespace."""
        return run("nsenter", f"--net=/run/netns/{self.namespace}", *argv, stdin=stdin.encode(), check=check)

    def show(self, subject: str) -> Any:
        """Return FRR's answer to `show SUBJECT json`."""
        return json.loads(run("vtysh", "-N", self.namespace, "-c", f"show {subject} json"))

    def configure(self, line: str) -> None:
        """Add a line to FRR's BGP configuration, until the next power cut."""
        run("vtysh", "-N", self.namespace, "-c", "configure", "-c", f"router bgp {self.asn}", "-c", line)

    def next_hops(self, destination: str) -> set[str]:
        """Return the gateways of the kernel's route to exactly this address or range."""
        gateways = set()
        for route in self._routes_to(destination):
            gateways |= {hop["gateway"] for hop in _hops_of(route) if "gateway" in hop}
        return gateways

    def _routes_to(self, destination: str) -> list[dict[str, Any]]:
        return list(json.loads(self.run("ip", "-j", "route", "show", "exact", destination)))

    def hash_resiliently(self, destination: str) -> None:
        """Forward one address through a resilient group of its present next hops. Call it again after they change.

        FRR cannot give a BGP route such a group, so a rule prefers a copy of the route.
        """
        hops = []
        if routes := self._routes_to(destination):
            (route,) = routes
            hops = _hops_of(route)
        # The ID of a next hop follows from the last byte of its address, so that it is the same in every call.
        hops_by_id = {}
        for hop in hops:
            last_byte = int(hop["gateway"].split(".")[3])
            hops_by_id[_RESILIENT + last_byte] = hop
        commands = [
            f"nexthop replace id {hop_id} via {hop['gateway']} dev {hop['dev']}" for hop_id, hop in hops_by_id.items()
        ]
        members = "/".join(map(str, hops_by_id))
        commands.append(f"nexthop replace id {_RESILIENT} group {members} type resilient buckets {BUCKETS}")
        commands.append(f"route replace {destination} nhid {_RESILIENT} table {_RESILIENT}")
        if not self.run("ip", "rule", "show", "table", str(_RESILIENT)):
            commands.append(f"rule add table {_RESILIENT}")
        self.run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")

    def hash_plainly(self) -> None:
        """Undo hash_resiliently."""
        self.run("ip", "rule", "delete", "table", str(_RESILIENT), check=False)

    def start(self) -> None:
        """Power the router on if it is off. It starts without any learned route."""
        if self._pids():
            return
        self.run("nft", "flush", "ruleset")
        shutil.rmtree(self._directory, ignore_errors=True)
        run("install", "-d", "-o", "frr", "-g", "frr", self._directory.parent, self._directory)
        for daemon in DAEMONS:
            options = ("--daemon", "-N", self.namespace, "-f", os.devnull, "-P", "0")
            # The highest priority, because a real router does not wait for the CPUs of the hosts.
            self.run("nice", "-n", "-20", FRR / daemon, *options, f"--log=file:{self._directory / daemon}.log")
        (self._directory / "frr.conf").write_text(self._configuration())
        run("vtysh", "-N", self.namespace, "-f", self._directory / "frr.conf")

    def disconnect(self) -> None:
        """Drop every packet, but keep the carrier, so that only BFD tells the neighbours."""
        self.run("nft", "-f", "-", stdin=_DROP_ALL_PACKETS)

    def kill(self) -> None:
        """Kill FRR and forget what it learned."""
        for pid in self._pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        until(f"{self.name} is off", lambda: not self._pids(), 30)
        self.run("ip", "-force", "-batch", "-", stdin="nexthop flush\nroute flush proto bgp\n", check=False)

    def logs(self, directory: Path) -> None:
        """Save the routes, the sessions and FRR's logs."""
        directory.mkdir(parents=True, exist_ok=True)
        commands = (f"--command=show {subject}" for subject in ("ip route", "bgp ipv4", "bgp neighbors", "bfd peers"))
        (directory / "frr.txt").write_text(run("vtysh", "-N", self.namespace, *commands, check=False))
        for log in self._directory.glob("*.log"):
            shutil.copy(log, directory)

    def remove(self) -> None:
        self.kill()
        run_coded("ip", "netns", "delete", self.namespace, check=False)
        shutil.rmtree(self._directory, ignore_errors=True)

    @property
    def _directory(self) -> Path:
        return Path("/run/frr") / self.namespace

    def _pids(self) -> list[int]:
        code, output = run_coded("ip", "netns", "pids", self.namespace, check=False)
        return [] if code else [int(pid) for pid in output.split()]

    def _configuration(self) -> str:
        """Return frr.conf. The spine peers with every rack's router, and that with the spine and with its hosts."""
        is_spine = self.number == 0
        if is_spine:
            peers = {_link(self.prefix, rack).rack_address: SPINE_AS + rack for rack in RACKS}
        else:
            peers = {_link(self.prefix, self.number).spine_address: SPINE_AS}
        lines = [
            "log timestamp precision 3",
            "bfd\nprofile fast\nreceive-interval 100\ntransmit-interval 100\nexit\nexit",
            f"router bgp {self.asn}",
            f"bgp router-id {self.address}",
            "bgp log-neighbor-changes",
            "no bgp ebgp-requires-policy",
            "bgp bestpath as-path multipath-relax",
        ]
        for peer, asn in peers.items():
            lines += [
                f"neighbor {peer} remote-as {asn}",
                f"neighbor {peer} timers connect 1",
                f"neighbor {peer} bfd profile fast",
            ]
        if not is_spine:
            lines += [
                "neighbor hosts peer-group",
                f"neighbor hosts remote-as {HOST_AS}",
                f"neighbor hosts password {PASSWORD}",
                "neighbor hosts bfd profile fast",
                f"bgp listen range {self.subnet} peer-group hosts",
                f"address-family ipv4 unicast\nnetwork {self.subnet}\nexit-address-family",
            ]
        return "\n".join(lines) + "\n"


class Racks:
    """The routed network of a lab. Get it from Lab.racks.

    Attributes:
        prefix: The first two bytes of all addresses, such as "10.78".
        routers: Rack number → its router.
        client: This machine's address.
    """

    def __init__(self, lab: str, prefix: str) -> None:
        self.lab = lab
        self.prefix = prefix
        self.client = f"{prefix}.0.2"
        self.spine = Router(lab, prefix, 0)
        self.routers = {number: Router(lab, prefix, number) for number in RACKS}
        self.all = [self.spine, *self.routers.values()]
        self._table = f"ip kubefort_lab_racks_{prefix.replace('.', '_')}"

    def create(self) -> None:
        """Create the networks and the routers, and wait until the spine has a route to every rack."""
        machine.install({str(FRR / "bgpd"): "frr"})
        self._turn_off_connection_tracking()
        for router in self.all:
            self._create_router(router)
        run("ip", "address", "add", f"{self.client}/30", "dev", self._port(self.spine))
        run("ip", "route", "add", f"{self.prefix}.0.0/16", "via", self.spine.address)
        for router in self.routers.values():
            self._connect_rack(router)
        for router in self.all:
            router.start()
        subnets = [router.subnet for router in self.routers.values()]
        until("the spine has a route to every rack", lambda: all(map(self.spine.next_hops, subnets)), timeout=60)

    def _turn_off_connection_tracking(self) -> None:
        # br_netfilter shows this machine's connection tracking the same packet once in every rack that it crosses.
        rule = f'iifname "kflab-{self.prefix.replace(".", "-")}-*" notrack'
        table = f"table {self._table} {{ chain raw {{ type filter hook prerouting priority raw; {rule}; }}; }}\n"
        run("nft", "-f", "-", stdin=table.encode())

    def _create_router(self, router: Router) -> None:
        """Create a router's network namespace, with a cable from its interface "lan" to this machine."""
        run("ip", "netns", "add", router.namespace)
        router.run("sysctl", "-w", *_SYSCTLS)
        # With one seed, a rack would get only the flows that it hashes to the same host. Linux 6.11 has the key.
        router.run("sysctl", "--ignore", "-w", f"net.ipv4.fib_multipath_hash_seed={router.asn}")
        router.run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", self._port(router), "up", "type", "veth", "peer", "lan", "netns", router.namespace)
        prefix_length = 30 if router == self.spine else 24
        _configure_interface(router, "lan", f"{router.address}/{prefix_length}")

    def _connect_rack(self, router: Router) -> None:
        """Create a rack's network, and connect its router to that network and to the spine."""
        network.create(self.lab, router.subnet, router.number)
        run("ip", "link", "set", self._port(router), "master", network.bridge_name(router.subnet))
        link = _link(self.prefix, router.number)
        self.spine.run("ip", "link", "add", router.name, "type", "veth", "peer", "spine", "netns", router.namespace)
        _configure_interface(self.spine, router.name, f"{link.spine_address}/30")
        _configure_interface(router, "spine", f"{link.rack_address}/30")
        router.run("ip", "route", "add", "default", "via", link.spine_address)

    def remove(self) -> None:
        """Delete whatever exists of the routers and the networks."""
        for router in self.all:
            run_coded("ip", "link", "delete", self._port(router), check=False)
            router.remove()
        for number in RACKS:
            network.remove(self.lab, number)
        run_coded("nft", f"delete table {self._table}", check=False)

    def _port(self, router: Router) -> str:
        """Return the name of this machine's end of the cable to a router."""
        return f"kfrtr-{self.prefix.replace('.', '-')}-{router.number}"


class _SpineLink(NamedTuple):
    """The addresses at the two ends of the cable between the spine and a rack's router."""

    spine_address: str
    rack_address: str


def _link(prefix: str, rack: int) -> _SpineLink:
    """Return the two addresses of a rack's own /30 in 10.N.0.0/24."""
    return _SpineLink(spine_address=f"{prefix}.0.{4 * rack + 1}", rack_address=f"{prefix}.0.{4 * rack + 2}")


def _hops_of(route: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a route's next hops. Only a multipath route lists them; another has the fields of its one hop itself."""
    return list(route.get("nexthops", [route]))


def _configure_interface(router: Router, device: str, address: str) -> None:
    router.run("ip", "-batch", "-", stdin=f"address add {address} dev {device}\nlink set {device} up\n")
