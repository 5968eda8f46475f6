"""A lab: hosts on one network, or in racks. Its state is stored in a file, so other processes can find it."""

import json
import shutil
import sys
import threading
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import NotRequired, TypedDict

from tests.lab import image, machine, network, notes, vm_image
from tests.lab.bmc import Emulator, Protocol
from tests.lab.container import ContainerHost
from tests.lab.host import Host
from tests.lab.logs import collect
from tests.lab.paths import cache, locked
from tests.lab.racks import Racks, Router
from tests.lab.shell import LabError, run, say, step
from tests.lab.vm import VirtualMachine

FIRST_ADDRESS = 11
LAST_ADDRESS = 199
"""Hosts get the addresses whose last byte is in this range."""
BMC_PORTS = 6200
"""A BMC listens on this port plus the last byte of its host's address."""
KINDS: dict[str, type[Host]] = {"container": ContainerHost, "vm": VirtualMachine}

_POWER_SCRIPT = """#!/bin/sh -e
if [ "$1" != state ]; then
    cd "{repository}"
    exec "{python}" -m tests.lab --lab {host.lab} power {host.name} "$1"
fi
state=$(docker inspect -f '{{{{.State.Running}}}} {{{{.State.ExitCode}}}}' {host.container})
case $state in true* | *' 129') echo on ;; *) echo off ;; esac
"""
"""What a BMC is wired to: see bmc-chassis. Exit code 129 is the middle of a reboot, in which the power stays on."""


class _State(TypedDict):
    """The content of state.json.

    Attributes:
        subnet: The subnet of the flat network, or "" until a host needs it.
        hosts: Host name → its kind, suite, image, address, rack and, if it has one, the protocol of its BMC.
        partitions: The pairs of host names between which all frames are dropped.
        racks: The first two bytes of the addresses in the racks, once those exist.
    """

    subnet: str
    hosts: dict[str, dict[str, str]]
    partitions: list[list[str]]
    racks: NotRequired[str]


def _empty_state() -> _State:
    return {"subnet": "", "hosts": {}, "partitions": []}


class Lab:
    """A set of hosts on this machine. As a context manager, it removes them on exit; otherwise they stay up.

    Lab("demo") finds what an earlier process created under that name. Methods are thread-safe and raise LabError or its
    subclasses.
    """

    def __init__(self, name: str = "kubefort") -> None:
        self.name = name
        self._lock = threading.RLock()
        self._held_locks = ExitStack()
        self._hosts: dict[str, Host] = {}
        self._directory = cache() / "labs" / name
        self._state = _empty_state()
        if self._file.exists():
            self._state = json.loads(self._file.read_text())

    def __enter__(self) -> Lab:
        self._held_locks.enter_context(locked(f"lab-{self.name}"))  # two runs of one test wait for each other
        notes.note("lab", self.name)
        if self._file.exists():
            # The run that held the lock may have changed the state.
            self._state = json.loads(self._file.read_text())
        self.down()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        with self._held_locks:
            try:
                self.observe()
            finally:
                self.down()

    @property
    def hosts(self) -> list[Host]:
        """All hosts, in the order of their creation."""
        with self._lock:
            for name, fields in self._state["hosts"].items():
                if name not in self._hosts:
                    host_class = KINDS[fields["kind"]]
                    self._hosts[name] = host_class(
                        lab=self.name,
                        name=name,
                        suite=fields["suite"],
                        image=fields["image"],
                        address=fields["address"],
                        rack=int(fields.get("rack", 0)),
                    )
            return [self._hosts[name] for name in self._state["hosts"]]

    def host(self, name: str) -> Host:
        for host in self.hosts:
            if host.name == name:
                return host
        raise LabError(f"lab {self.name} has no host {name!r}; it has {', '.join(self._state['hosts']) or 'none'}")

    @property
    def racks(self) -> Racks:
        """The routed network, which is created at the first use."""
        with self._lock:
            if "racks" not in self._state:
                machine.prepare()
                self._directory.mkdir(parents=True, exist_ok=True)
                with locked("network"), step("starting the routers"):
                    self._state["racks"] = network.free_prefix()
                    self._save()
                    Racks(self.name, self._state["racks"]).create()
            return Racks(self.name, self._state["racks"])

    @property
    def _routers(self) -> list[Router]:
        return self.racks.all if "racks" in self._state else []

    # -- up and down

    def create(self, name: str, suite: str = "trixie", *, wait: bool = True, vm: bool = False) -> Host:
        """Create a host and wait for its boot, unless `wait` is False. `name` is lower case, up to 40 characters."""
        return self.create_all({name: suite}, wait=wait, vm=vm)[0]

    def create_all(
        self, wanted: dict[str, str], *, wait: bool = True, vm: bool = False, racks: dict[str, int] | None = None
    ) -> list[Host]:
        """Create hosts (name → suite) concurrently: containers, or virtual machines if `vm` is true.

        `racks` puts containers (name → 1, 2 or 3) into racks instead of the flat network.
        """
        if not wanted:
            return []
        machine.prepare()
        machine.check_free_space(len(wanted))
        kind = "vm" if vm else "container"
        ensure_image = vm_image.ensure if vm else image.ensure
        images = {suite: ensure_image(suite) for suite in dict.fromkeys(wanted.values())}
        racks = racks or {}
        hosts = []
        with self._lock:
            for name, suite in wanted.items():
                hosts.append(self._register(name, kind=kind, suite=suite, tag=images[suite], rack=racks.get(name, 0)))
        with step(f"starting {', '.join(wanted)}"):
            each(lambda host: host.create(), hosts)
            if wait:
                each(Host.wait_boot, hosts)
        return hosts

    def _register(self, name: str, *, kind: str, suite: str, tag: str, rack: int) -> Host:
        """Add a host to the lab's state, with the first free address in its rack (0: on the flat network)."""
        is_on_flat_network = rack == 0
        if is_on_flat_network and not self._state["subnet"]:
            self._create_flat_network()
        if name in self._state["hosts"]:
            raise LabError(f"lab {self.name} already has a host named {name}")
        subnet = self._state["subnet"] if is_on_flat_network else self.racks.routers[rack].subnet
        address = self._free_address(subnet)
        self._state["hosts"][name] = {"kind": kind, "suite": suite, "image": tag, "address": address, "rack": str(rack)}
        self._save()
        return self.host(name)

    def _create_flat_network(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        with locked("network"):
            network.remove(self.name)
            self._state["subnet"] = network.free_subnet()
            network.create(self.name, self._state["subnet"])

    def _free_address(self, subnet: str) -> str:
        prefix = subnet.rpartition(".")[0]
        taken = {fields["address"] for fields in self._state["hosts"].values()}
        candidates = (f"{prefix}.{number}" for number in range(FIRST_ADDRESS, LAST_ADDRESS + 1))
        return next(address for address in candidates if address not in taken)

    def remove(self, *hosts: Host) -> None:
        """Delete these hosts and their disks."""
        for host in hosts:
            if "bmc" not in self._state["hosts"].get(host.name, {}):
                continue
            bmc = self.bmc(host)
            bmc.stop()
            # The BMC may be switching the host's power. Wait until it has released its lock.
            run("flock", bmc.directory / "machine.lock", "true", timeout=180)
            shutil.rmtree(bmc.directory)
        each(lambda host: host.remove(), hosts)
        with self._lock:
            for host in hosts:
                self._state["hosts"].pop(host.name, None)
                self._hosts.pop(host.name, None)
            self._save()

    def down(self) -> None:
        """Delete all hosts, disks and the network, including leftovers of a killed run. Idempotent."""
        if not self._file.exists():
            return
        machine.prepare()
        with step(f"taking lab {self.name} down"):
            network.set_partitions(self.name, ())
            self.remove(*self.hosts)
            leftovers = run("docker", "ps", "-aq", "--filter", f"label=kubefort-lab={self.name}").split()
            if leftovers:
                run("docker", "rm", "--force", "--volumes", *leftovers, timeout=120)
            network.remove(self.name)
            if "racks" in self._state:
                self.racks.remove()
        self._state = _empty_state()
        self._file.unlink()

    # -- new addresses

    def set_address(self, host: Host, address: str) -> None:
        """Give a container host that is off another address in the lab's subnet."""
        self._disconnect(host)
        self._connect(host, address)

    def move(self, *hosts: Host) -> None:
        """Move container hosts that are off (default: all) to a new subnet, and remove the old one.

        Each host keeps the last byte of its address. No other host may exist.
        """
        chosen = hosts or self.hosts
        each(self._disconnect, chosen)
        with locked("network"):
            self._state["subnet"] = network.free_subnet()
            network.remove(self.name)
            network.create(self.name, self._state["subnet"])
        prefix = self._state["subnet"].rpartition(".")[0]
        for host in chosen:
            last_byte = host.address.rpartition(".")[2]
            self._connect(host, f"{prefix}.{last_byte}")

    def _disconnect(self, host: Host) -> None:
        if not isinstance(host, ContainerHost) or host.powered:
            raise LabError(f"cannot change the address of {host.name}: expected a container host that is off")
        run("docker", "network", "disconnect", network.network_name(self.name), host.container)

    def _connect(self, host: Host, address: str) -> None:
        assert isinstance(host, ContainerHost)
        run("docker", "network", "connect", f"--ip={address}", network.network_name(self.name), host.container)
        say(f"{host.name} now has the address {address}")
        with self._lock:
            host.address = address
            self._state["hosts"][host.name]["address"] = address
            self._save()

    # -- BMCs

    def add_bmc(self, host: Host, protocol: Protocol) -> Emulator:
        """Give a container host on the flat network a system UUID, and a BMC that switches its power.

        The BMC listens on the machine's address, which every host reaches in spite of partitions.
        """
        assert isinstance(host, ContainerHost)
        host.set_product_uuid(self._uuid(host))
        with self._lock:
            (self._directory / f"{host.name}.bmc").mkdir(exist_ok=True)
            self._state["hosts"][host.name]["bmc"] = protocol
            self._save()
        self.wire(self.bmc(host), host)
        return self.bmc(host)

    def bmc(self, host: Host) -> Emulator:
        """Return the BMC that `add_bmc` gave to this host."""
        protocol: Protocol = "ipmi" if self._state["hosts"][host.name]["bmc"] == "ipmi" else "redfish"
        prefix, _, last_byte = host.address.rpartition(".")
        directory = self._directory / f"{host.name}.bmc"
        return Emulator(directory, protocol, ip=f"{prefix}.1", port=BMC_PORTS + int(last_byte))

    def wire(self, bmc: Emulator, host: Host) -> None:
        """Make the BMC at this address report and switch `host`, which may be another host than before."""
        assert isinstance(host, ContainerHost)
        script = _POWER_SCRIPT.format(host=host, repository=Path(__file__).parents[2], python=sys.executable)
        (bmc.directory / "machine").write_text(script)
        (bmc.directory / "machine").chmod(0o755)
        bmc.start(self._uuid(host))

    def _uuid(self, host: Host) -> str:
        return str(uuid.uuid5(uuid.NAMESPACE_DNS, f"{host.name}.{self.name}"))

    # -- faults that affect several hosts

    def cut_power(self, *hosts: Host, routers: Iterable[Router] = ()) -> None:
        """Cut the power of these hosts and routers (default: all) at once. Writes that were not fsynced are lost."""
        if hosts:
            routers = list(routers)
        else:
            routers = self._routers
            hosts = tuple(self.hosts)
        victims = [host for host in hosts if host.powered]
        with step(f"cutting the power of {', '.join(host.name for host in victims)}"):
            # Disconnect first, so that no host acknowledges a write to a peer while the disks are stopped one by one.
            for router in routers:
                router.disconnect()
            each(Host.disconnect, victims)
            for host in victims:
                host.disk.cut()
            for host in victims:
                host.kill()
            each(lambda host: host.wait_off(), victims)
            each(lambda host: host.disk.detach(), victims)
            for router in routers:
                router.kill()

    def restore_power(self, *hosts: Host, wait: bool = False) -> None:
        """Power on these hosts (default: all), and then all routers. If `wait` is true, wait for the hosts' boot."""
        chosen = hosts or self.hosts
        with step(f"powering on {', '.join(host.name for host in chosen)}"):
            each(Host.start, chosen)
            self._apply_partitions()
            for router in self._routers:
                router.start()
            if wait:
                each(Host.wait_boot, chosen)

    def partition(self, some: Iterable[Host], others: Iterable[Host]) -> None:
        """Drop all frames between the two sets of hosts, in addition to existing partitions."""
        pairs = [[a.name, b.name] for a in some for b in others]
        with self._lock:
            self._state["partitions"] += pairs
            self._save()
        say("partition: " + " ".join(f"{a}|{b}" for a, b in pairs))
        self._apply_partitions()

    def heal(self) -> None:
        """End all partitions."""
        with self._lock:
            self._state["partitions"] = []
            self._save()
        self._apply_partitions()

    def _apply_partitions(self) -> None:
        """Enforce the stored partitions between the hosts that are on. A container gets a new cable at each boot."""
        with self._lock:
            names = {name for pair in self._state["partitions"] for name in pair}
            cables = {name: self.host(name).cable() for name in names if self.host(name).powered}
            pairs = [(cables[a], cables[b]) for a, b in self._state["partitions"] if a in cables and b in cables]
            network.set_partitions(self.name, pairs)

    # -- logs

    def observe(self) -> None:
        """Note the hosts and the versions that run on them now, for a suite's report."""

        def observe_host(host: Host) -> None:
            notes.observe(host, "VM" if isinstance(host, VirtualMachine) else "container")

        each(observe_host, self.hosts)

    def logs(self, directory: Path) -> None:
        """Collect each host's logs and state in `directory`/HOST/. A dead host does not cause an error."""
        each(lambda host: collect(host, directory / host.name), self.hosts)
        for file in (*self._directory.glob("*.bmc/*log"), *self._directory.glob("*.bmc/requests")):
            shutil.copy(file, directory / f"{file.parent.name}.{file.name}")
        for router in self._routers:
            router.logs(directory / router.name)
        say(f"logs are in {directory}")

    @property
    def _file(self) -> Path:
        return self._directory / "state.json"

    def _save(self) -> None:
        temporary = self._directory / ".state.json"
        temporary.write_text(json.dumps(self._state, indent=1))
        temporary.replace(self._file)


def each[T](action: Callable[[Host], T], hosts: Iterable[Host]) -> list[T]:
    """Run an action on several hosts concurrently. Wait for all of them, then raise the first error, if any."""
    chosen = list(hosts)
    with ThreadPoolExecutor(max_workers=max(1, len(chosen))) as pool:
        futures = [pool.submit(action, host) for host in chosen]
    return [future.result() for future in futures]
