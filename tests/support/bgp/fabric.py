"""FRR routers, and hosts that run BIRD with Kubefort's configuration, in network namespaces. Requires root.

with Fabric() as fabric:
    router = fabric.router()  # AS 65001; its rack is 10.99.1.0/24 and fd99:1::/64, and it is number 1 in both
    host = fabric.host(router)  # 10.99.1.11, with a default route; it can also run kubefort-vip
    host.bird(Bgp(65010, (router.peer(bfd=True),)))
    host.announce("192.0.2.10/32")
    router.wait_next_hops("192.0.2.10/32", host)
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from kubefort.model.hosts.spec import Node
from kubefort.model.network.bgp import ANNOUNCE_TABLE, Bgp, BgpPeer, Preference
from kubefort.system import files
from kubefort_agent.core.resources.host_files import Insert
from kubefort_agent.features.bgp.bird import configuration
from kubefort_agent.features.bgp.bird_config import BINARY, CONFIG, BirdConfig
from kubefort_agent.system import Host as AgentHost

from tests.lab import debian
from tests.lab.paths import build_once, cache
from tests.support.netns.hosts import Host, sh, wait_for
from tests.support.netns.switch import inside
from tests.support.pdeathsig import MORTAL

_FABRICS = itertools.count()
_DAEMONS = ("zebra", "bfdd", "bgpd")


def bird_command(major: int) -> tuple[str, ...]:
    """Return the command that runs this machine's BIRD 2, or the BIRD 3 of Debian 13 with its libraries."""
    if major == 2:
        return (BINARY,)

    def extract(target: Path) -> None:
        for package in debian.with_dependencies("trixie", ("libssh-4",), "").glob("*.deb"):
            sh("dpkg-deb", "--extract", str(package), str(target))

    root = build_once(cache() / "debian/trixie/bird3-libraries", extract)
    libraries = next(root.glob("usr/lib/*/libc.so.6")).parent
    binary = debian.unpacked("trixie", "bird3") / "usr/sbin/bird"
    return (str(next(libraries.glob("ld-linux*"))), "--library-path", str(libraries), str(binary))


class Machine(Host):
    """A namespace that runs a routing daemon besides its `process`."""

    daemon: subprocess.Popen[bytes] | None = None

    def ip(self, *commands: str) -> None:
        for command in commands:
            sh("ip", "-n", self.namespace, *command.split())

    def start_daemon(self, *argv: str) -> None:
        with self.log.open("ab") as log:
            command = [*MORTAL, "ip", "netns", "exec", self.namespace, *argv]
            self.daemon = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def signal_daemon(self, number: int = signal.SIGKILL) -> None:
        """Send a signal to the routing daemon. SIGSTOP silences it as a power cut does, but leaves the link up."""
        if self.daemon is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.daemon.pid, number)
            if number in (signal.SIGKILL, signal.SIGTERM):
                self.daemon.wait(20)
                self.daemon = None


class Router(Machine):
    """FRR, which accepts sessions from all hosts of its rack, on the bridge br0."""

    asn = 0
    settings: tuple[str, ...] = ()

    def peer(self, *, ipv6: bool = False, **fields: Any) -> BgpPeer:
        """Return this router as an entry of `bgp.peers`."""
        return BgpPeer(self.address6 if ipv6 else self.address, self.asn, **fields)

    def boot(self) -> None:
        """Start FRR with all settings so far. Its daemons change their user, so only a PID namespace ends them."""
        shutil.rmtree(self.run_dir, ignore_errors=True)
        self.run_dir.mkdir()
        shutil.chown(self.run_dir, "frr", "frr")
        shared = f"--vty_socket {self.run_dir} -z {self.run_dir}/zserv -f /dev/null -P 0 --log stdout"
        own = {"bfdd": f"--bfdctl {self.run_dir}/bfdctl"}
        starts = (
            f"/usr/lib/frr/{name} -d {shared} -i {self.run_dir}/{name}.pid {own.get(name, '')}" for name in _DAEMONS
        )
        script = f"mount -t tmpfs none /var/tmp; {'; '.join(starts)}; sleep infinity"
        self.start_daemon("unshare", "--pid", "--mount", "--kill-child", "sh", "-c", script)
        wait_for(lambda: all((self.run_dir / f"{name}.vty").exists() for name in _DAEMONS), f"FRR, see {self.log}")
        self.vtysh("configure", *self.settings)

    def vtysh(self, *commands: str) -> str:
        return sh("vtysh", "--vty_socket", str(self.run_dir), *(word for each in commands for word in ("-c", each)))

    def configure(self, *lines: str) -> None:
        """Add lines to the section `router bgp`. The hosts are in the peer groups `hosts` and `hosts6`."""
        added = (f"router bgp {self.asn}", *lines, "end", "configure")
        self.settings += added
        self.vtysh("configure", *added)

    def neighbor(self, address: str) -> dict[str, Any]:
        """Return FRR's view of a session, with keys such as `bgpState` and `portForeign`, or {}."""
        found: dict[str, Any] = json.loads(self.vtysh(f"show bgp neighbors {address} json")).get(address, {})
        return found

    def paths(self, prefix: str) -> list[dict[str, Any]]:
        """Return all BGP paths to a prefix, with their attributes."""
        family = "ipv6" if ":" in prefix else "ipv4"
        return list(json.loads(self.vtysh(f"show bgp {family} unicast {prefix} json")).get("paths", ()))

    def next_hops(self, prefix: str) -> set[str]:
        """Return the gateways that the router's kernel uses for a prefix."""
        output = sh("ip", "-n", self.namespace, "-j", "-6" if ":" in prefix else "-4", "route", "show", prefix)
        hops = (hop for route in json.loads(output) for hop in route.get("nexthops", [route]))
        return {hop["gateway"] for hop in hops if "gateway" in hop}

    def wait_next_hops(self, prefix: str, *via: Machine | str) -> None:
        """Wait until the kernel uses exactly these hosts or gateways."""
        wanted = {each if isinstance(each, str) else each.address6 if ":" in prefix else each.address for each in via}
        try:
            wait_for(lambda: self.next_hops(prefix) == wanted, f"{prefix} via {wanted}")
        except AssertionError as error:
            raise AssertionError(f"{error}, found {self.next_hops(prefix)}\n{self.vtysh('show bgp summary')}") from None


class Speaker(Machine):
    """A host of the cluster. `major` is the version of its BIRD."""

    major = 2

    @property
    def socket(self) -> Path:
        return self.directory / f"bird{self.number}.ctl"

    @property
    def configuration(self) -> Path:
        return self._files.path(CONFIG)

    @property
    def _files(self) -> AgentHost:
        return AgentHost(self.directory / f"root{self.number}")

    def node(self, **fields: Any) -> Node:
        defaults = {"address": self.address, "second_address": self.address6, "role": "control-plane"}
        return Node(**{"name": f"host{self.number}", **defaults, **fields})

    def bird(self, settings: Bgp, password: str = "", **node: Any) -> None:
        """Start BIRD, or reload it. `password` is the content of every `passwordFile`; `node` has fields of Node."""
        root, path = self._files, self.configuration
        parts = [password if isinstance(part, Insert) else part for part in configuration(settings, self.node(**node))]
        files.write(path, inside(self.namespace, lambda: BirdConfig(CONFIG, tuple(parts)).content(root)), 0o600)
        sh(*bird_command(self.major), "-p", "-c", str(path))
        if self.daemon is not None:
            self.birdc("configure")
            return
        self.socket.unlink(missing_ok=True)
        self.start_daemon(*bird_command(self.major), "-f", "-c", str(path), "-s", str(self.socket))
        wait_for(self.socket.exists, f"BIRD, see {self.log}")

    def birdc(self, command: str) -> str:
        return sh(f"{BINARY}c", "-s", str(self.socket), command)

    def announce(self, prefix: str, preference: Preference | None = Preference.NORMAL) -> None:
        """Announce a prefix without kubefort-vip, or withdraw it if `preference` is None."""
        route = f"blackhole {prefix} table {ANNOUNCE_TABLE} metric"
        if preference is not None:
            self.ip(f"route replace {route} {preference.value}")
        for other in set(Preference) - {preference}:
            sh("ip", "-n", self.namespace, "route", "delete", *route.split(), str(other.value), check=False)


class Fabric(contextlib.AbstractContextManager["Fabric"]):
    """Creates routers and hosts, and removes them on exit."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="bgp"))  # the user frr cannot enter pytest's directories
        self.directory.chmod(0o755)
        self.prefix = f"kb{os.getpid() % 100000}x{next(_FABRICS)}"
        self.routers: list[Router] = []
        self.hosts: list[Speaker] = []

    def router(self, asn: int = 0, hosts_as: int = 65010, password: str = "", *, bfd: bool = True) -> Router:
        """Start the router of a new rack. The Nth has the subnets 10.99.N.0/24 and fd99:N::/64, and AS 65000 + N."""
        rack = len(self.routers) + 1
        router = Router(rack, self.prefix, self.directory)
        router.address, router.address6, router.asn = f"10.99.{rack}.1", f"fd99:{rack}::1", asn or 65000 + rack
        self.routers.append(router)
        _create(router)
        router.inside("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        router.inside("sysctl", "-qw", "net.ipv4.fib_multipath_hash_policy=1", "net.ipv6.fib_multipath_hash_policy=1")
        router.ip(f"link add br0 address 02:00:00:00:00:{rack:02x} type bridge mcast_snooping 0", "link set br0 up")
        router.ip(f"address add {router.address}/24 dev br0", f"address add {router.address6}/64 dev br0")
        router.settings = (
            *("bfd", "profile fast", "receive-interval 100", "transmit-interval 100", "detect-multiplier 5", "end"),
            *("configure", "route-map global permit 1", "set ipv6 next-hop prefer-global", "exit"),
        )
        router.boot()
        lines = ["no bgp ebgp-requires-policy", "bgp bestpath as-path multipath-relax"]
        for group, network in (("hosts", f"10.99.{rack}.0/24"), ("hosts6", f"fd99:{rack}::/64")):
            lines += [f"neighbor {group} peer-group", f"neighbor {group} remote-as {hosts_as}"]
            lines += [f"neighbor {group} password {password}"] if password else []
            lines += [f"neighbor {group} bfd profile fast"] if bfd else []
            lines += [f"bgp listen range {network} peer-group {group}"]
        ipv6 = ("address-family ipv6 unicast", "neighbor hosts6 activate", "neighbor hosts6 route-map global in")
        router.configure(*lines, *ipv6)
        return router

    def host(self, router: Router, *, bird: int = 2) -> Speaker:
        """Add a host to a rack. The Nth host of the fabric is number 10 + N in its subnets."""
        number = 11 + len(self.hosts)
        host = Speaker(number, self.prefix, self.directory)
        host.address, host.address6 = f"10.99.{router.number}.{number}", f"fd99:{router.number}::{number}"
        host.major = bird
        self.hosts.append(host)
        _create(host)
        router.ip(f"link add p{number} type veth peer name eth0 netns {host.namespace}")
        router.ip(f"link set p{number} master br0 up")
        host.ip(
            "link set eth0 up", f"address add {host.address}/24 dev eth0", f"address add {host.address6}/64 dev eth0"
        )
        host.ip(f"route add default via {router.address}", f"route add default via {router.address6}")
        return host

    def uplink(self, host: Speaker, router: Router) -> tuple[str, str]:
        """Connect eth1 of a host to a second rack, and return its IPv4 and IPv6 address there."""
        addresses = f"10.99.{router.number}.{host.number}", f"fd99:{router.number}::{host.number}"
        router.ip(f"link add p{host.number} type veth peer name eth1 netns {host.namespace}")
        router.ip(f"link set p{host.number} master br0 up")
        host.ip(
            "link set eth1 up", f"address add {addresses[0]}/24 dev eth1", f"address add {addresses[1]}/64 dev eth1"
        )
        return addresses

    def connect(self, one: Router, two: Router) -> None:
        """Link two routers with an IPv4 session. Each is 10.98.(10 * one + two).N, where N is its own number."""
        link = f"10.98.{10 * one.number + two.number}"
        one.ip(f"link add r{two.number} type veth peer name r{one.number} netns {two.namespace}")
        for near, far in ((one, two), (two, one)):
            near.ip(f"address add {link}.{near.number}/24 dev r{far.number}", f"link set r{far.number} up")
            neighbor = f"neighbor {link}.{far.number}"
            settings = (f"remote-as {far.asn}", "timers connect 1", "advertisement-interval 0")
            near.configure(*(f"{neighbor} {each}" for each in settings), "redistribute connected")

    def __exit__(self, *_: object) -> None:
        for machine in (*self.hosts, *self.routers):
            machine.kill()
            machine.signal_daemon()
            if machine.server is not None:
                machine.server.kill()
                machine.server.wait(20)
            print(f"--- {machine.address}\n{machine.logs()[-2000:]}")
            sh("ip", "netns", "delete", machine.namespace, check=False)
        shutil.rmtree(self.directory, ignore_errors=True)


def _create(machine: Machine) -> None:
    sh("ip", "netns", "add", machine.namespace)
    machine.inside("sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0", "net.ipv6.conf.all.accept_dad=0")
    machine.ip("link set lo up")
