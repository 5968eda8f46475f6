"""Test which pod routes agents get on their stream, and when."""

from kubefort.model.network.routes import decode_update
from kubefort.model.operations.operation import ForceSyncArguments, ResetArguments
from kubefort_coordinator.core.desired import route_feed

from tests.explore import restores
from tests.explore.host import RECONNECT_S


def gateways(host):
    return set(host.routes.routes.values())


def join(cluster, name):
    host = cluster.join(name)
    assert cluster.finish("join").status == "succeeded"
    return host


def test_join_and_removal_are_differences_and_a_restart_sends_nothing(cluster, monkeypatch):
    watcher, updates = cluster.host("w1"), []
    agent = cluster.simulation.agents[watcher]
    handle = agent._handle

    def note(stub, message):
        if message.HasField("routes"):
            updates.append(decode_update(message.routes).routes)
        return handle(stub, message)

    monkeypatch.setattr(agent, "_handle", note)
    spec, specs = watcher.spec, len(watcher.specs)

    new = join(cluster, "w3")
    assert updates == [{"10.244.3.0/24": new.address}]
    assert new.routes == watcher.routes

    cluster.stop_agent("w1")
    assert cluster.run("reset", ResetArguments("w3")).status == "succeeded"
    successor = join(cluster, "w4")
    cluster.start_agent("w1")
    assert updates[1:] == [{"10.244.3.0/24": successor.address}]
    assert watcher.specs[specs:] == [spec]

    cluster.crash_coordinator()
    cluster.wait(2 * RECONNECT_S)
    assert (len(watcher.specs), len(updates)) == (specs + 2, 2)


def test_join_waits_for_other_hosts_but_not_forever(cluster, monkeypatch):
    cluster.exact = True
    silent = cluster.host("w1")
    monkeypatch.setattr(cluster.simulation.agents[silent]._outbox, "put_nowait", lambda message: None)
    new = cluster.join("w3")
    cluster.wait_until(lambda: new.address in gateways(silent))
    cluster.wait(route_feed.CONFIRM_S - 1)
    assert new.spec.stage == "node"
    assert cluster.coordinator.routes.not_confirmed("w3")
    assert not cluster.coordinator.records.require_host("w3").joined
    assert cluster.finish("join").status == "succeeded"


def test_restored_coordinator_keeps_the_routes_to_a_host_that_its_backup_lacks(cluster):
    ahead, behind = cluster.host("w1"), cluster.host("w2")
    cluster.stop_agent("w2")
    known = join(cluster, "w3")
    restores.back_up(cluster)
    unknown = join(cluster, "w4")
    assert unknown.address in gateways(ahead)

    restores.lose_and_restore(cluster)
    cluster.start_agent("w2")
    assert known.address in gateways(behind)
    assert behind.spec.term > 0
    assert cluster.coordinator.terms.diverged_fields("w1") == ["routes"]
    assert unknown.address in gateways(ahead)
    assert restores.confirm(cluster).status == "succeeded"
    assert cluster.run("force-sync", ForceSyncArguments("w1")).status == "succeeded"
    assert unknown.address not in gateways(ahead)
