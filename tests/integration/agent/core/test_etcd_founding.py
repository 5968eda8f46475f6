"""A real etcd starts from the data that the agent has founded, and never founds a cluster without it."""

import asyncio
import contextlib
import shutil
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import EtcdMembership, Stage
from kubefort.model.reports.crash_signatures import explain, termination_log
from kubefort.system.paths import ETCD_DATA
from kubefort.system.process import Output, run
from kubefort_agent import desired
from kubefort_agent.core.resources.etcd_founding import RECORD, EtcdFounding
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.runtimes.containerd import Containerd

from tests.lab import debian
from tests.support.agent.specs import EXISTING, NEW, make_spec
from tests.support.servers.processes import Process, eventually, free_ports, run_process

SUITES = [pytest.param("bookworm", marks=pytest.mark.slow, id="3.4"), pytest.param("trixie", id="3.5")]


class WithoutContainers(Containerd):
    """Runs the binary that the image's name stands for, directly."""

    @contextlib.asynccontextmanager
    async def running(
        self, name: str, ref: str, command: tuple[str, ...], directory: Path, timeout: float
    ) -> AsyncIterator[asyncio.Future[Output]]:
        arguments = (each.replace(str(directory), f"{self.root}{directory}") for each in command[1:])
        result = asyncio.ensure_future(run(ref, *arguments, timeout=timeout))
        try:
            yield result
        finally:
            result.cancel()
            await asyncio.gather(result, return_exceptions=True)


class Founder:
    def __init__(self, directory: Path, suite: str, name: str, peers: dict[str, str]) -> None:
        self.host, self.log = Host(directory / name, containerd=WithoutContainers()), directory / f"{name}.log"
        self.data, self.url = self.host.path(ETCD_DATA), f"http://127.0.0.1:{free_ports(1)[0]}"
        binary, cluster = str(debian.etcd_binaries(suite)["etcd"]), ",".join(map("=".join, peers.items()))
        flags = (f"--name={name}", f"--initial-cluster={cluster}", f"--initial-advertise-peer-urls={peers[name]}")
        self.founding = EtcdFounding(binary, (*flags, f"--advertise-client-urls={self.url}"))
        self._argv = [binary, *self.founding.flags, "--initial-cluster-state=existing", f"--data-dir={self.data}"]
        self._argv += [f"--listen-client-urls={self.url}", f"--listen-peer-urls={peers[name]}"]

    def start(self) -> contextlib.AbstractContextManager[Process]:
        return run_process(self.log, *self._argv)

    async def healthy(self) -> None:
        def ask() -> None:
            with urllib.request.urlopen(f"{self.url}/health", timeout=3) as answer:
                assert b'"true"' in answer.read()

        await asyncio.to_thread(ask)


@pytest.mark.parametrize("suite", SUITES)
@pytest.mark.parametrize("count", [1, 3])
async def test_cluster_is_founded_once(suite: str, count: int, tmp_path: Path) -> None:
    peers = {f"m{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(free_ports(count))}
    first, *_ = founders = [Founder(tmp_path, suite, name, peers) for name in peers]
    for each in founders:
        assert await each.founding.diff(each.host)
        await each.founding.apply(each.host)
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(each.start()) for each in founders]
        for each in founders:
            await eventually(each.healthy, *processes, but=OSError)

    inode = (first.data / "member").stat().st_ino
    forget_start(first.host, RECORD)  # the power failed just before the record was written
    await first.founding.apply(first.host)
    assert [(each.name, each.stat().st_ino) for each in first.data.iterdir()] == [("member", inode)]

    shutil.rmtree(first.data)
    assert await first.founding.diff(first.host) == ()
    with first.start() as process:
        assert process.code == 1
    cause = explain("etcd", termination_log("etcd", first.log.read_text().splitlines()))
    assert cause is not None
    assert cause.unusable
    assert not (first.data / "member/wal").exists()


@pytest.mark.parametrize(
    ("membership", "stage", "founds"),
    [
        (NEW, "etcd", True),
        (NEW, "node", False),
        (EXISTING, "etcd", False),
        (EtcdMembership(NEW.initial_cluster, "new", "restored"), "control-plane", False),
    ],
)
async def test_only_a_bootstrap_founds(membership: EtcdMembership, stage: Stage, founds: bool, tmp_path: Path) -> None:
    found = desired.resources(make_spec(etcd=membership, stage=stage), HostFacts(containerd_version="1.7.24"))
    assert any([await each.diff(Host(tmp_path)) for each in found if isinstance(each, EtcdFounding)]) == founds
    (pod,) = (each for each in found if isinstance(each, StaticPod) and each.name == "etcd")
    assert b"--initial-cluster-state=existing" in pod.manifest
