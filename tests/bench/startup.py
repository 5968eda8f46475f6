"""make bench-startup: time `kfctl --help`, `kfctl status`, and an agent's start until it notifies systemd.

The package is unpacked into a directory and run from there. Four hosts are connected to a coordinator
on loopback. The agent is enrolled but has no spec yet, so it does not change this machine.

Environment:
    BENCH_ROUNDS: Number of rounds (default 20). The minimum is reported, because other load only adds time.
"""

import asyncio
import contextlib
import json
import os
import socket
import statistics
import sys
import tempfile
import time
from pathlib import Path

from kubefort.system import log
from kubefort.system.retry import within

from tests.lab.shell import LabError, run
from tests.support.cluster.operator import package
from tests.support.coordinator.loopback import Loopback
from tests.support.fleet.agents import SimulatedFleet
from tests.support.fleet.cluster import OLD, FleetControlPlane, populate

GOALS = {"kfctl --help": 150.0, "kfctl status": 300.0, "agent ready": 1500.0}
"""Milliseconds."""


def unpack(directory: Path) -> None:
    """Unpack the package, and make its launchers use the unpacked Python."""
    run("dpkg-deb", "--extract", package(), directory, timeout=120)
    for launcher in directory.glob("usr/*bin/*"):
        launcher.write_text(launcher.read_text().replace("#!", f"#!{directory}", 1))


async def time_command(*command: str | Path) -> float:
    """Run a command and return its duration in milliseconds."""
    began = time.perf_counter()
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    took = time.perf_counter() - began
    if process.returncode != 0:
        raise LabError(f"{command} exited with {process.returncode}: {output.decode()}")
    return took * 1000


async def time_agent_start(agent: Path, root: Path) -> float:
    """Start an agent as systemd does, and return the milliseconds until it reports READY=1."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")  # the kernel chooses an abstract name
        systemd.setblocking(False)
        environment = {**os.environ, "NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}"}
        began = time.perf_counter()
        process = await asyncio.create_subprocess_exec(
            *(agent, "--log-level", "error", "--root", root, "run"), env=environment
        )
        try:
            output = await within(60, asyncio.get_running_loop().sock_recv(systemd, 4096))
            took = time.perf_counter() - began
        finally:
            process.terminate()
            await process.wait()
    if output != b"READY=1":
        raise LabError(f"the agent's first notification is {output!r} (expected READY=1)")
    return took * 1000


async def measure(directory: Path, rounds: int) -> dict[str, list[float]]:
    """Take all three measurements in each round, and return them by name."""
    prefix, root = directory / "usr", directory / "root"
    found: dict[str, list[float]] = {name: [] for name in GOALS}
    async with Loopback(directory, control_plane=FleetControlPlane()) as loopback, contextlib.AsyncExitStack() as stack:
        identities = populate(loopback.coordinator, directory / "bundles", 4)
        fleet = SimulatedFleet(directory / "hosts", loopback.fleet_address, identities, OLD)
        await stack.enter_async_context(fleet.connected(loopback))
        identities["cp-1"].save(root / "var/lib/kubefort/identity")
        kfctl = (prefix / "bin/kfctl", "--kfctl-config", loopback.config)
        for _ in range(rounds):
            found["kfctl --help"].append(await time_command(*kfctl, "--help"))
            found["kfctl status"].append(await time_command(*kfctl, "status"))
            found["agent ready"].append(await time_agent_start(prefix / "sbin/kubefort-agent", root))
    return found


def main() -> int:
    log.setup("error")
    rounds = int(os.environ.get("BENCH_ROUNDS", "20"))
    with tempfile.TemporaryDirectory() as directory:
        unpack(Path(directory))
        found = asyncio.run(measure(Path(directory), rounds))
    rows = []
    for name, values in found.items():
        minimum, goal = round(min(values)), GOALS[name]
        print(f"{name:14} {minimum:5} ms, median {statistics.median(values):5.0f} ms, goal {goal:5.0f} ms")
        rows.append({"event": name, "ours": minimum, "peer": goal, "ratio": round(minimum / goal, 2)})
    worst = max(rows, key=lambda row: float(str(row["ratio"])))
    print(json.dumps({"bench": "start", **worst, "unit": "ms", "rounds": rounds, "rows": rows}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
