"""Start a coordinator and simulated hosts in processes of their own, and drive them with the real kfctl.

The caller must be in a network namespace of its own: see `enter_namespace`.
"""

import contextlib
import ctypes
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import psutil
from kfctl.api import credentials
from kubefort.model import document
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.settings.cluster import StoreKind
from kubefort.pki import identity
from kubefort.system import paths
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.replication.replica import move
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features

from tests.support.fleet.cluster import HOST_SUBNET, populate
from tests.support.pdeathsig import MORTAL
from tests.support.servers.etcd import Members

HOSTS_PER_PROCESS = 500
_CLONE_NEWNET = 0x40000000


def enter_namespace() -> None:
    """Move this thread and its future children to a new network namespace, in which every host's address is local."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace; run as root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "route", "add", "local", HOST_SUBNET, "dev", "lo"], check=True)


class Child:
    """A process of tests.support.fleet.processes."""

    def __init__(self, *arguments: object) -> None:
        argv = [*MORTAL, sys.executable, "-m", "tests.support.fleet.processes", *map(str, arguments)]
        self._name = str(arguments[0])
        self.process = psutil.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, question: str = "") -> Any:
        """Return the answer. Raises AssertionError if the process has exited, for example because a loop failed."""
        with contextlib.suppress(BrokenPipeError):
            print(question, file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line, f"the {self._name} process exited with {self.process.wait()}"
        return json.loads(line)

    def cpu_seconds(self) -> float:
        """Return the processor time of all threads so far."""
        used = self.process.cpu_times()
        return float(used.user + used.system)

    def resident_kb(self) -> float:
        return float(self.process.memory_info().rss / 1000)

    def kill(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            self.process.kill()
        with contextlib.suppress(BrokenPipeError):
            self.process.communicate()


class RunningFleet:
    """A coordinator whose state is in `directory`, and `count` hosts. The last host has a process to itself."""

    def __init__(self, directory: Path, roots: Path, count: int, store: StoreKind) -> None:
        self.directory, self.count, self.store = directory, count, store
        self.coordinator = Child("coordinator", directory)
        starts = (*range(0, count - 1, HOSTS_PER_PROCESS), count - 1)
        ends = (*starts[1:], count)
        self.hosts = [Child("hosts", directory, roots, *span) for span in zip(starts, ends, strict=True)]

    def kfctl(self, *arguments: str) -> tuple[float, subprocess.CompletedProcess[str]]:
        """Run the real command. Return the seconds from its start to its exit, and its result."""
        began = time.monotonic()
        result = subprocess.run(self._kfctl_argv(*arguments), capture_output=True, text=True, check=False)
        return time.monotonic() - began, result

    @contextlib.contextmanager
    def started_kfctl(self, *arguments: str) -> Iterator[Iterable[str]]:
        """Yield the lines of a command's output, and kill it afterwards."""
        argv = self._kfctl_argv(*arguments)
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                yield process.stdout or ()
            finally:
                process.kill()

    def _kfctl_argv(self, *arguments: str) -> list[str]:
        kfctl = Path(sys.executable).with_name("kfctl")
        return ["env", f"KUBEFORT_CONFIG={self.directory / 'kfctl.json'}", str(kfctl), *arguments]

    def ready(self) -> int | None:
        """Return how many hosts are connected and have reported as healthy, or None if the ports are not open yet."""
        answer = self.coordinator.ask()
        assert answer is None or answer["store"] == self.store
        return None if answer is None else int(answer["ready"])

    def wait_until_ready(self, seconds: float = 900.0) -> None:
        deadline = time.monotonic() + seconds
        while (ready := self.ready()) != self.count:
            assert time.monotonic() < deadline, f"only {ready} of {self.count} hosts are ready after {seconds:g} s"
            codes = {each.process.poll() for each in self.hosts}
            assert codes == {None}, f"a process of hosts has exited: {codes}"
            time.sleep(0.5)

    def restart_coordinator(self) -> None:
        """Restart the coordinator as systemd does, and return when it serves."""
        self.coordinator.process.terminate()
        self.coordinator.process.wait(60)
        self.coordinator.kill()
        self.coordinator = Child("coordinator", self.directory)
        while self.ready() is None:
            time.sleep(0.1)

    def close(self) -> None:
        for each in (self.coordinator, *self.hosts):
            each.kill()


@contextlib.contextmanager
def running_fleet(count: int, store: StoreKind) -> Iterator[RunningFleet]:
    """Run a fleet until the block ends. The coordinator's state is on a disk, and the hosts' files are in memory."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet-", dir="/var/tmp")))
        roots = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet-", dir="/dev/shm")))
        create_state(directory, count, store)
        if store == "etcd":
            members = Members(directory)
            stack.callback(members.start(0).kill)
            _move_to_etcd(directory, members)
        yield stack.enter_context(contextlib.closing(RunningFleet(directory, roots, count, store)))


def create_state(directory: Path, count: int, store: StoreKind) -> None:
    key, csr, issued = identity.new_key(), directory / "admin.csr", directory / "admin.crt"
    csr.write_text(identity.new_csr(key, "admin"))
    setup(directory / "state", "127.0.0.1", csr, issued)
    with contextlib.closing(with_features(Coordinator(directory / "state"))) as coordinator:
        admin = identity.Identity(key, issued.read_text(), coordinator.pki.fleet_ca.certificate)
        credentials.save(directory / "kfctl.json", credentials.admitted(f"127.0.0.1:{paths.FLEET_PORT}", admin))
        (directory / "identities.json").write_bytes(msgspec.json.encode(populate(coordinator, directory, count)))
        if store == "etcd":
            cluster = msgspec.structs.replace(coordinator.records.require_cluster().cluster, store=store)
            coordinator.publisher.update_cluster(cluster=cluster, store_epoch=1)


def _move_to_etcd(directory: Path, members: Members) -> None:
    """Do what the setting `store: etcd` and a control-plane agent do together."""
    members.user.write(directory, "client")
    (directory / "store.key").write_bytes(os.urandom(32))
    tls = str(directory / "ca.crt"), str(directory / "client.crt"), str(directory / "client.key")
    config = Coordinators(1, "127.0.0.1", ("127.0.0.1",), str(directory / "store.key"), (members.endpoint(0),), tls)
    (directory / "coordinators.json").write_bytes(document.encode(config))
    move(directory / "state", paths.DATABASE, paths.REPLICA)
