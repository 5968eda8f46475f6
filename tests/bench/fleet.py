"""make bench-fleet: measure the coordinator's memory and CPU time in upgrades of 10, 100, 500 and 2,000 hosts.

The agents run the real link and reconciler on simulated hosts, in a separate process. The API server and etcd are
fakes, so their cost is not included. Three hosts are control planes, and 10% of the workers upgrade at a time.

Environment:
    BENCH_HOSTS: Comma-separated fleet sizes to measure instead.
"""

from __future__ import annotations

import asyncio
import json
import os
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec
from kubefort.model.operation import GateSettings, UpgradeArguments
from kubefort.pki.identity import Identity
from kubefort.system import log
from kubefort_coordinator.cluster.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.daemon.server import Server
from kubefort_coordinator.main import setup

from tests.support.fleet.agents import SimulatedFleet
from tests.support.fleet.cluster import NEW, OLD, fakes, names, populate
from tests.support.pdeathsig import MORTAL

HOSTS = "10,100,500,2000"


def resident_mb() -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS")) / 1000


def cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def coordinate(directory: Path, count: int) -> None:
    """Run a coordinator that upgrades the fleet once all agents are connected. Print its port, then the result."""
    log.setup("error")
    setup(directory / "state", "127.0.0.1", None, None)
    coordinator, fake_clients = Coordinator(directory / "state", enrolment_port=0, fleet_port=0), fakes()
    fake_clients.install(coordinator)
    identities = populate(coordinator, directory, count)
    (directory / "identities").write_bytes(msgspec.json.encode(identities))
    server = Server(coordinator)
    await server.start("127.0.0.1")
    print(coordinator.fleet_port, flush=True)
    while coordinator.sessions.connected_count < count or any(
        not_converged(coordinator, name) for name in names(count)
    ):
        await asyncio.sleep(1.0)
    at_rest, began, used = resident_mb(), time.monotonic(), cpu_seconds()
    arguments = UpgradeArguments(NEW, names(count), "10%", gate=GateSettings(0.0))
    id = server.runner.begin("upgrade", arguments).id
    peak = at_rest
    async for state in server.runner.watch(id):
        peak, last = max(peak, resident_mb()), state
    if last.status != "succeeded":
        raise SystemExit(f"the upgrade {last.status}: {last.error}")
    result = {
        "hosts": count,
        "at_rest_mb": round(at_rest),
        "most_mb": round(peak),
        "took_s": round(time.monotonic() - began, 1),
        "processor_ms_per_host": round((cpu_seconds() - used) * 1000 / count, 1),
    }
    print(json.dumps(result), flush=True)
    while coordinator.sessions.connected_count:  # gRPC prints a traceback for each stream that it has to end itself
        await asyncio.sleep(0.5)
    await server.stop()
    coordinator.close()


async def measure(count: int) -> dict[str, Any]:
    """Start a coordinator process, run `count` agents against it, and return its result."""
    with tempfile.TemporaryDirectory(prefix="fleet-", dir="/dev/shm") as temporary:
        directory = Path(temporary)
        argv = [*MORTAL, sys.executable, "-m", "tests.bench.fleet", str(directory), str(count)]
        child = await asyncio.create_subprocess_exec(*argv, stdout=asyncio.subprocess.PIPE)
        assert child.stdout is not None
        port = int(await child.stdout.readline())
        identities = msgspec.json.decode((directory / "identities").read_bytes(), type=dict[str, Identity])
        fleet = SimulatedFleet(directory / "hosts", f"127.0.0.1:{port}", identities, OLD)
        agents = asyncio.create_task(fleet.run())
        output = await child.stdout.readline()
        agents.cancel()
        await asyncio.wait({agents})
        if await child.wait() != 0:
            raise SystemExit(f"the coordinator of {count} hosts exited with {child.returncode}")
        assert sorted(fleet.order) == sorted(names(count))
        found: dict[str, Any] = json.loads(output)
        return found


def main() -> None:
    """Print one row for each fleet size, then all rows as JSON."""
    if len(sys.argv) == 3:
        asyncio.run(coordinate(Path(sys.argv[1]), int(sys.argv[2])))
        return
    log.setup("error")
    rows = []
    for count in map(int, os.environ.get("BENCH_HOSTS", HOSTS).split(",")):
        rows.append(asyncio.run(measure(count)))
        print("  ".join(f"{name} {value}" for name, value in rows[-1].items()), file=sys.stderr, flush=True)
    print(json.dumps({"fleet": rows}))


if __name__ == "__main__":
    main()
