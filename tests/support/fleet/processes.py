"""The two kinds of process in a simulated fleet. Each answers one line of JSON to each line on its standard input.

python -m tests.support.fleet.processes coordinator DIRECTORY
python -m tests.support.fleet.processes hosts DIRECTORY ROOTS FIRST END
"""

import asyncio
import cProfile
import dataclasses
import json
import os
import pstats
import resource
import signal
import sys
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any


async def _serve(work: Coroutine[Any, Any, None], answer: Callable[[str], object]) -> None:
    """Run `work` until SIGTERM or the end of the input, and raise its error if it fails."""
    task, loop = asyncio.create_task(work), asyncio.get_running_loop()

    def read() -> None:
        if line := sys.stdin.readline():
            print(json.dumps(answer(line.strip())), flush=True)
        else:
            loop.remove_reader(0)
            task.cancel()

    loop.add_reader(0, read)
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    await asyncio.wait({task})
    if not task.cancelling():
        task.result()


async def coordinator(directory: Path) -> None:
    """Run the coordinator's real main loop, with the simulator's Kubernetes API and the cluster's etcd."""
    import kubefort_coordinator.main  # noqa: F401 - loads what the real process loads, and configures gRPC
    from kubefort_coordinator.core.context import Coordinator
    from kubefort_coordinator.core.state.store import Store
    from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection
    from kubefort_coordinator.registry import with_features

    from tests.support.fleet.cluster import FleetControlPlane

    control_plane, profile = FleetControlPlane(), cProfile.Profile(time.thread_time)

    def make(store: Store | None) -> Coordinator:
        made = with_features(Coordinator(directory / "state", store))
        control_plane.follow(made)
        return made

    election = LeaderElection(directory / "state", "0.0.0.0", make, directory / "coordinators.json")

    def answer(question: str) -> object:
        if question == "profile":
            profile.clear()
            profile.enable()
        elif question == "print-profile":
            profile.disable()
            for order in ("tottime", "cumtime"):
                pstats.Stats(profile, stream=sys.stderr).sort_stats(order).print_stats(40)
        if (serving := election.serving) is None:
            return None
        sessions = (serving.sessions.session(host.name) for host in serving.records.hosts())
        ready = sum(bool(each.connections and each.status and each.status.healthy) for each in sessions)
        return {"ready": ready, "store": serving.store_kind}

    with control_plane.answering():
        await _serve(election.run(), answer)


async def hosts(directory: Path, roots: Path, first: int, end: int) -> None:
    """Run the hosts from position `first` up to `end`."""
    import msgspec
    from kubefort.pki.identity import Identity
    from kubefort.system.paths import FLEET_PORT, PACE
    from kubefort.v1 import fleet_pb2
    from kubefort_agent.core.link.pace import StatusPace
    from kubefort_agent.system import Host
    from kubefort_coordinator.core.agents.pacing import pace_for

    from tests.support.fleet.agents import SimulatedFleet
    from tests.support.fleet.cluster import OLD, PLANES, address_of

    everyone = msgspec.json.decode((directory / "identities.json").read_bytes(), type=dict[str, Identity])
    own = list(everyone)[first:end]
    addresses = {name: address_of(index) for index, name in enumerate(own, first)}

    class Fleet(SimulatedFleet):
        def coordinator_of(self, name: str) -> str:
            # All host addresses are local here, and a connection to a local address also comes from that address.
            return f"{addresses[name]}:{FLEET_PORT}"

    # The hosts of an existing cluster have been told their pace before.
    told = fleet_pb2.Pace(**dataclasses.asdict(pace_for(len(everyone) - PLANES)))
    for name in own[max(PLANES - first, 0) :]:
        StatusPace(Host(roots / name).path(PACE)).follow(told)
    fleet = Fleet(roots, "", {name: everyone[name] for name in own}, OLD)
    await _serve(fleet.run(), lambda _: fleet.order)


def main() -> None:
    from kubefort.system import log

    log.setup("error")
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    kind, directory, *rest = sys.argv[1:]
    if kind == "coordinator":
        asyncio.run(coordinator(Path(directory)))
    else:
        os.nice(19)  # real hosts have processors of their own
        asyncio.run(hosts(Path(directory), Path(rest[0]), int(rest[1]), int(rest[2])))


if __name__ == "__main__":
    main()
