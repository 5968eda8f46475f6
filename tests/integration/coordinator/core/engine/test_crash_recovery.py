"""The coordinator is killed at every journal entry of an operation."""

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import ResetArguments
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.engine.runner import Runner

from tests.explore.crashes import Killer
from tests.explore.templates import bootstrap_arguments, entries


@pytest.mark.parametrize("kind", ["bootstrap", "join", "reset"])
def test_crash_at_any_journal_entry_results_in_the_same_cluster(simulate, kind):
    cluster = simulate(*{"bootstrap": (0, 0), "join": (1, 1), "reset": (3, 1)}[kind])
    killer = Killer(cluster)
    if kind == "join":
        cluster.join("cp2", "control-plane")
    elif kind == "reset":
        killer.run("reset", ResetArguments("cp3", force=True))
    else:
        cluster.start("bootstrap", bootstrap_arguments(entries(2, 1)))
        for entry in entries(2, 1):
            cluster.wait(5)  # until the coordinator stays up
            cluster.join(entry.name, entry.role)
    ended = cluster.finish(kind)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) == 4 * len(ended.phases)
    stages = {
        host.name: cluster.coordinator.publisher.spec(host.name).stage for host in cluster.coordinator.records.hosts()
    }
    assert stages == dict.fromkeys(("cp1", "cp2", "w1"), "node")
    assert sorted((member.name, member.learner) for member in cluster.etcd.members) == [("cp1", False), ("cp2", False)]


def test_coordinator_exits_if_the_runner_fails(simulate, monkeypatch):
    async def die(_):
        raise KubefortError("the state cannot be read")

    cluster = simulate(0, 0)
    monkeypatch.setattr(Runner, "run", die)
    server = Server(cluster.coordinator)
    cluster.do(server.start(controllers=()))
    with pytest.raises(KubefortError, match="cannot be read"):
        cluster.do(server.wait)
    cluster.do(server.stop)
