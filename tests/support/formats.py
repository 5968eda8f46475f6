"""Bring the stored data in tests/data/formats back to life, with the current code and the clock of that time."""

import base64
import contextlib
import json
import lzma
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
from kubefort.migrations import chain
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState, Facts

from tests.explore.dates import dates_follow_time
from tests.explore.etcd import Data, Member, Raft
from tests.explore.host import Agent, Host
from tests.explore.simulation import RELEASES, Simulation, State

DIRECTORY = Path(__file__).parents[1] / "data/formats"
FORMATS = sorted(int(path.name) for path in DIRECTORY.iterdir() if path.name.isdecimal())


@dataclass(frozen=True)
class FrozenCluster:
    """The directory `name` of a format, such as "sqlite"."""

    format: int
    name: str

    def __str__(self) -> str:
        return f"{self.format}-{self.name}"

    @property
    def directory(self) -> Path:
        return DIRECTORY / str(self.format) / self.name

    @property
    def reported(self) -> dict[str, Any]:
        """What the build that wrote the state said about it."""
        return msgspec.json.decode((self.directory / "reported.json").read_bytes(), type=dict[str, Any])

    @property
    def world(self) -> dict[str, Any]:
        return msgspec.json.decode(
            lzma.decompress((self.directory / "world.json.xz").read_bytes()), type=dict[str, Any]
        )

    @property
    def backup_secret(self) -> str:
        return (self.directory / "backup-secret.txt").read_text().strip()

    def unpack(self, target: Path) -> None:
        """Write the files of each host to the directory with its name in `target`."""
        with tarfile.open(self.directory / "hosts.tar.xz") as tar:
            tar.extractall(target, filter="data")


@contextlib.contextmanager
def clock_of(frozen: FrozenCluster) -> Iterator[None]:
    """Stop the wall clock a minute after the state was written."""
    now = frozen.world["now"] + 60.0
    with patch("time.time", lambda: now), dates_follow_time():
        yield


class _RunningAgent(Agent):
    """An agent on a host whose components already run as its stored spec says."""

    def __init__(self, simulation: Simulation, host: Host) -> None:
        self.simulation = simulation
        if host.applied is not None and not host.installed:
            host.installed = self._processes(host.applied)
        super().__init__(simulation, host)


def _upgrading_agent(old_version: str) -> type[Agent]:
    """Return an agent that has `old_version` until its spec tells it to install another."""

    class UpgradingAgent(_RunningAgent):
        version = old_version

        def report(self, *, always: bool = False) -> None:
            upgrade = self.host.applied.self_upgrade if self.host.applied else None
            if upgrade is not None and not upgrade.staged:
                self.version = upgrade.version
            with patch("tests.explore.host.__version__", self.version):
                super().report(always=always)

    return UpgradingAgent


def _etcd(world: dict[str, Any], state: State) -> Raft:
    data = Data(world["etcdRevision"])
    for key, (value, revision) in world["etcdKeys"].items():
        data.keys[key.encode()] = base64.b64decode(value), revision
    for resource, objects in world["objects"].items():
        data.objects[resource] = {
            (object_["metadata"].get("namespace", ""), object_["metadata"]["name"]): object_ for object_ in objects
        }
    return Raft(state.snapshots, data, last_id=len(world["hosts"]))


def _host(stored: dict[str, Any]) -> Host:
    chain.migrate_spec(stored["spec"])
    spec = msgspec.json.decode(json.dumps(stored["spec"]), type=NodeSpec)
    return Host(
        name=stored["name"],
        address=stored["address"],
        certificate=stored["certificate"],
        coordinator=stored["coordinator"],
        spec=spec,
        applied=spec,
        certificates=msgspec.convert(stored["certificates"], tuple[CertificateState, ...]),
        token=spec.etcd.token if spec.etcd else "",
    )


def _state(world: dict[str, Any]) -> State:
    """Return the simulated machines, with etcd running."""
    state = State(world["now"], releases=world["releases"])
    raft = _etcd(world, state)
    for stored in world["hosts"]:
        host = _host(stored)
        state.hosts.append(host)
        if stored["memberId"]:
            host.member = Member(raft, stored["memberId"], host.peer_url)
            raft.members.append(host.member)
    for host in state.hosts:
        if host.member is not None and host.spec is not None:
            (image,) = (part for part in host.spec.running.artifacts if (part.kind, part.name) == ("image", "etcd"))
            host.member.start(host.name, RELEASES[state.releases[image.sha256]])
    return state


@contextlib.contextmanager
def revived(frozen: FrozenCluster, directory: Path) -> Iterator[Simulation]:
    """Start the current coordinator on each host that has state. Yield once a leader serves."""
    world = frozen.world
    frozen.unpack(directory)
    simulation = Simulation(directory, _state(world))
    simulation.agent_class = _RunningAgent
    with contextlib.ExitStack() as cleanup:
        if frozen.name == "self-upgrade":
            simulation.agent_class = _upgrading_agent(world["version"])
            cleanup.enter_context(patch("tests.explore.host.Facts", partial(Facts, architecture="x86_64")))
        cleanup.enter_context(dates_follow_time())
        cleanup.enter_context(simulation)
        assert hasattr(simulation, "server"), f"no coordinator serves the state of {frozen}"
        yield simulation
