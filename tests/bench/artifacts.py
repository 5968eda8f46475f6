"""make bench-artifacts: let 100 workers download at once through the coordinator's link, and time an operator's calls.

The coordinator is a process in a network namespace. tc limits its link, with a plain first-in, first-out queue of 50
ms and TCP CUBIC. Each worker is the agent's real downloader with a connection and a certificate of its own, and fetches
and verifies two artifacts at once, as an agent does. Ten workers share a process and a namespace, and store their files
in memory. The operator is behind the same link, and opens a new connection for each overview, as kfctl does.

`over_ideal` is the total time divided by the time that the link needs for the bare files. The headers of Ethernet, IP,
TCP and TLS alone make that 1.05.

Environment:
    BENCH_HOSTS: The number of workers (100).
    BENCH_MBIT: The link's speed in Mbit/s (1000).
    BENCH_MB: The megabytes that each worker downloads (32).
"""

import asyncio
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from kubefort.model.hosts.spec import Artifact
from kubefort.pki import identity
from kubefort.system import log
from kubefort.system.paths import FLEET_PORT

PER_PROCESS = 10


async def _line() -> None:
    await asyncio.to_thread(sys.stdin.readline)


async def workers(directory: Path, address: str, target: Path, hosts: list[str]) -> None:
    """Connect, and print a line. After a line of input, download and print another. A broken download is fatal."""
    from kubefort.v1.fleet_pb2 import FetchArtifactRequest
    from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
    from kubefort_agent.core.link.coordinator_client import CoordinatorClient

    identities = msgspec.json.decode((directory / "identities.json").read_bytes(), type=dict[str, identity.Identity])
    artifacts = msgspec.json.decode((directory / "artifacts.json").read_bytes(), type=list[Artifact])

    async def download(name: str, stub: Any) -> None:
        await asyncio.gather(*map(CoordinatorClient(lambda: stub, target / name).artifact, artifacts))

    async with contextlib.AsyncExitStack() as stack:
        stubs: dict[str, Any] = {}
        for name in hosts:
            stubs[name] = FleetServiceStub(await stack.enter_async_context(identity.channel(address, identities[name])))
            nothing = FetchArtifactRequest(sha256=artifacts[0].sha256, offset=artifacts[0].size)
            await stubs[name].FetchArtifact(nothing, wait_for_ready=True).read()  # a first call authenticates the host
        print("null", flush=True)
        await _line()
        await asyncio.gather(*map(download, stubs, stubs.values(), strict=True))
        print("null", flush=True)


async def operator(directory: Path, address: str) -> None:
    """Ask for the overview five times a second. For each line of input, print the seconds that the calls took."""
    from kfctl.api import credentials
    from kfctl.api.client import connect

    config = directory / "kfctl.json"
    credentials.save(config, msgspec.structs.replace(credentials.read(config), address=address))
    times: list[float] = []
    while True:
        asked = asyncio.ensure_future(_line())
        while not asked.done() or len(times) < 5:
            began = time.monotonic()
            async with connect(config) as client:
                await client.overview()
            times.append(time.monotonic() - began)
            await asyncio.sleep(0.2)
        print(json.dumps(times), flush=True)
        times.clear()


def _tell(process: subprocess.Popen[bytes]) -> None:
    assert process.stdin is not None
    process.stdin.write(b"\n")
    process.stdin.flush()


def _answer(process: subprocess.Popen[bytes]) -> Any:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, f"{process.args!r} exited with {process.wait()}"
    return json.loads(line)


def _add_artifacts(state: Path, size: int) -> None:
    from kubefort_coordinator.core.context import Coordinator
    from kubefort_coordinator.registry import with_features

    from tests.explore.bundles import bundle

    artifacts = []
    with contextlib.closing(with_features(Coordinator(state))) as coordinator:
        for version in ("v1.36.8", "v1.36.9"):
            content = os.urandom(size // 2)
            coordinator.bundles.add(bundle(state.parent / version, version, etcdutl=content))
            artifacts.append(Artifact("binary", version, sha256(content).hexdigest(), len(content)))
    (state.parent / "artifacts.json").write_bytes(msgspec.json.encode(artifacts))


def measure(directory: Path, target: Path, count: int, mbit: int, size: int) -> dict[str, float]:
    import psutil

    from tests.lab.shell import run
    from tests.support.fleet.cluster import PLANES, names
    from tests.support.fleet.in_namespace import start_coordinator
    from tests.support.netns.star import star

    hosts = names(PLANES + count)[PLANES:]
    groups = [hosts[first : first + PER_PROCESS] for first in range(0, count, PER_PROCESS)]
    with star(directory, [*(each[0] for each in groups), "operator"]) as (hub, spaces):
        shape = f"tc qdisc add dev eth0 root tbf rate {mbit}mbit burst {max(mbit // 2, 80)}kb latency 50ms"
        run(*hub.command(*shape.split()))
        run(*hub.command("ip", "route", "replace", "10.0.0.0/16", "dev", "eth0", "congctl", "cubic"))
        started = start_coordinator(directory, hub, PLANES + count, lambda state: _add_artifacts(state, size))
        coordinator = psutil.Process(started.process.pid)
        own = (sys.executable, "-m", "tests.bench.artifacts", directory, f"{hub.address}:{FLEET_PORT}")
        children = [space.spawn(*own, target, *each, piped=True) for space, each in zip(spaces, groups, strict=False)]
        caller = spaces[-1].spawn(*own, piped=True)
        for child in children:
            _answer(child)
        _tell(caller)
        at_rest = _answer(caller)[-4:]
        idle, used, began = coordinator.memory_info().rss, sum(coordinator.cpu_times()[:2]), time.monotonic()
        Path(f"/proc/{coordinator.pid}/clear_refs").write_text("5")  # resets the peak, see proc(5)
        for child in children:
            _tell(child)
        for child in children:
            _answer(child)
        took, used = time.monotonic() - began, sum(coordinator.cpu_times()[:2]) - used
        peak = Path(f"/proc/{coordinator.pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        _tell(caller)
        calls = _answer(caller)
    ideal = count * size * 8 / (mbit * 1e6)
    return {
        "hosts": count,
        "link_mbit": mbit,
        "total_s": round(took, 1),
        "ideal_s": round(ideal, 1),
        "over_ideal": round(took / ideal, 2),
        "idle_mb": round(idle / 1e6),
        "peak_mb": round(int(peak) * 1024 / 1e6),
        "processor_s_per_gb": round(used / (count * size / 1e9), 1),
        "call_at_rest_ms": round(statistics.median(at_rest) * 1000),
        "call_median_ms": round(statistics.median(calls) * 1000),
        "call_max_ms": round(max(calls) * 1000),
    }


def main() -> None:
    log.setup("error")
    if len(sys.argv) == 3:
        asyncio.run(operator(Path(sys.argv[1]), sys.argv[2]))
    elif len(sys.argv) > 3:
        asyncio.run(workers(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), sys.argv[4:]))
    else:
        count, mbit = int(os.environ.get("BENCH_HOSTS", "100")), int(os.environ.get("BENCH_MBIT", "1000"))
        size = int(os.environ.get("BENCH_MB", "32")) * 1_000_000
        with (
            tempfile.TemporaryDirectory(prefix="artifacts-", dir="/var/tmp") as directory,
            tempfile.TemporaryDirectory(prefix="artifacts-", dir="/dev/shm") as target,
        ):
            print(json.dumps(measure(Path(directory), Path(target), count, mbit, size)))


if __name__ == "__main__":
    main()
