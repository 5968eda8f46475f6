"""The coordinator is killed at every journal entry of an operation."""

from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import ResetArguments
from kubefort.system.retry import within
from kubefort_coordinator.core.engine.runner import Runner

from tests.support.coordinator.crash_injection import Killer, live_through, live_until_dead
from tests.support.coordinator.running import ENTRIES, Running, arguments
from tests.support.coordinator.world import LONG, World


@pytest.mark.parametrize("kind", ["bootstrap", "join", "reset"])
async def test_crash_at_any_journal_entry_results_in_the_same_cluster(running: Running, kind: str) -> None:
    world, fakes, killer = running.world, running.fakes, Killer()
    if kind != "bootstrap":
        await running.bootstrap(ENTRIES[:1] if kind == "join" else ENTRIES)
    await world.stop()
    world.patch = killer.patch(fakes)
    await world.start()
    if kind == "join":
        _, id = await running.join("cp-2", "control-plane")
    elif kind == "reset":
        id = (await running.start("reset", ResetArguments("cp-3", force=True))).id
    else:
        entries = (*ENTRIES[:2], ENTRIES[3])
        id = (await running.start("bootstrap", arguments(entries))).id
        await live_until_dead(world)
        for entry in entries:
            await running.join(entry.name, entry.role)
    ended = await live_through(world, id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) == 4 * len(ended.phases)
    names = {"cp-1", "cp-2"} if kind == "join" else {"cp-1", "cp-2", "w-1"}
    assert {host.name for host in world.coordinator.records.hosts()} == names
    assert {world.coordinator.publisher.spec(name).stage for name in names} == {"node"}
    members = fakes.etcd.members_.values()
    assert sorted(member.peer_urls[0] for member in members) == ["https://192.0.2.1:2380", "https://192.0.2.2:2380"]
    assert not any(member.is_learner for member in members)


async def test_coordinator_exits_if_the_runner_fails(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def die(*_: object) -> None:
        raise KubefortError("the state cannot be read")

    monkeypatch.setattr(Runner, "run", die)
    world = World(directory)
    await world.start()
    with pytest.raises(KubefortError, match="cannot be read"):
        await within(LONG, world.server.wait())
    await world.close()
