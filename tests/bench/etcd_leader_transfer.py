"""make bench-etcd-leader-transfer: count failed writes during a leader transfer, with and without a traffic pause.

Runs three real etcd members on loopback and sends 100 writes per second to each follower.
Environment:
    ROUNDS: Number of transfers with the pause, and again without it (default 15).
"""

import asyncio
import json
import os
import tempfile
import time
from functools import partial
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort_agent.system.network.loopback_delay import held
from kubefort_coordinator.core.agents.traffic_pause import UNDER_WAY_S
from kubefort_coordinator.core.clients.etcd.client import EtcdClient

from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually

ROUNDS = int(os.environ.get("ROUNDS") or "15")

Write = asyncio.Task[float | None]


async def grow(members: Members, first: EtcdClient) -> None:
    members.start(0)
    for index in (1, 2):
        learner = await eventually(partial(first.add_learner, [members.peer_url(index)]), but=KubefortError)
        members.start(*range(index + 1))
        await eventually(partial(first.promote, learner.id), but=KubefortError)


async def write(client: EtcdClient) -> float | None:
    """Write a key and return the seconds taken, or None if the write failed."""
    begin = time.monotonic()
    try:
        await client.put("key", b"value")
    except KubefortError:
        return None
    return time.monotonic() - begin


async def keep_writing(client: EtcdClient, writes: list[Write]) -> None:
    while True:
        writes.append(asyncio.create_task(write(client)))
        await asyncio.sleep(0.01)


async def transfer_leadership(members: Members, clients: list[EtcdClient], hold: bool) -> list[Write]:
    """Transfer leadership once and return the writes that started around it."""
    states = [await clients[0].status(members.endpoint(index)) for index in range(3)]
    leader, *followers = sorted(range(3), key=lambda index: states[index].member_id != states[0].leader)
    move = partial(clients[0].move_leader, members.endpoint(leader), states[followers[0]].member_id)
    writes: list[Write] = []
    writers = [asyncio.create_task(keep_writing(clients[index], writes)) for index in followers]
    await asyncio.sleep(0.3)
    if hold:
        async with held(*(members.client_ports[index] for index in followers)):
            await asyncio.sleep(UNDER_WAY_S)
            await move()
    else:
        await move()
    await asyncio.sleep(0.5)
    for writer in writers:
        writer.cancel()
    return writes


async def measure(members: Members) -> None:
    failed = {}
    async with members.client(0) as first, members.client(1) as second, members.client(2) as third:
        await grow(members, first)
        for name, hold in (("ours", True), ("peer", False)):
            rounds = [await transfer_leadership(members, [first, second, third], hold) for _ in range(ROUNDS)]
            took = [await each for writes in rounds for each in writes]
            failed[name] = took.count(None)
            print(f"{name}: {failed[name]} of {len(took)} writes failed, slowest {max(filter(None, took)):.2f} s")
    ratio = round(failed["ours"] / failed["peer"], 2) if failed["peer"] else None
    print(json.dumps({"bench": "handover", **failed, "ratio": ratio, "unit": "failed writes", "rounds": ROUNDS}))


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        members = Members(Path(directory))
        try:
            asyncio.run(measure(members))
        finally:
            for process in members.processes.values():
                process.kill()


if __name__ == "__main__":
    main()
