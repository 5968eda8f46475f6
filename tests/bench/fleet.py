"""make bench-fleet: one upgrade of 10, 100, 500 and 2,000 hosts: the coordinator's memory, and its time for each host.

The agents are the real link and reconciler on made-up hosts, in a process of their own; API server and etcd are fakes,
so what they cost is not in here. Three hosts are control planes; a tenth of the workers changes at once. BENCH_HOSTS:
other numbers, separated by commas.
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


def processor_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def coordinate(directory: Path, count: int) -> None:
    """A coordinator that upgrades its fleet once all agents are there; prints where it listens, then the result."""
    log.setup("error")
    setup(directory / "state", "127.0.0.1", None, None)
    coordinator, made = Coordinator(directory / "state", enrolment_port=0, fleet_port=0), fakes()
    made.install(coordinator)
    identities = populate(coordinator, directory, count)
    (directory / "identities").write_bytes(msgspec.json.encode(identities))
    server = Server(coordinator)
    await server.start("127.0.0.1")
    print(coordinator.fleet_port, flush=True)
    while coordinator.sessions.connected_count < count or any(
        not_converged(coordinator, name) for name in names(count)
    ):
        await asyncio.sleep(1.0)
    at_rest, began, used = resident_mb(), time.monotonic(), processor_s()
    wanted = UpgradeArguments(NEW, names(count), "10%", gate=GateSettings(0.0))
    id = server.runner.begin("upgrade", wanted).id
    most = at_rest
    async for state in server.runner.watch(id):
        most, last = max(most, resident_mb()), state
    if last.status != "succeeded":
        raise SystemExit(f"the upgrade {last.status}: {last.error}")
    result = {
        "hosts": count,
        "at_rest_mb": round(at_rest),
        "most_mb": round(most),
        "took_s": round(time.monotonic() - began, 1),
        "processor_ms_per_host": round((processor_s() - used) * 1000 / count, 1),
    }
    print(json.dumps(result), flush=True)
    while coordinator.sessions.connected_count:  # gRPC prints a traceback for each stream that it has to end itself
        await asyncio.sleep(0.5)
    await server.stop()
    coordinator.close()


async def measure(count: int) -> dict[str, Any]:
    """Run the agents for a coordinator of their own."""
    with tempfile.TemporaryDirectory(prefix="fleet-", dir="/dev/shm") as place:
        directory = Path(place)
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
            raise SystemExit(f"the coordinator of {count} hosts ended with {child.returncode}")
        assert sorted(fleet.order) == sorted(names(count))
        found: dict[str, Any] = json.loads(output)
        return found


def main() -> None:
    """One row for each number of hosts, then all as JSON."""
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
