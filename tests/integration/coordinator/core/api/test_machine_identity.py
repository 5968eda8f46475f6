"""The coordinator detects a cloned host, a changed machine-id and a restored disk, and says how to fix them."""

from tests.explore.callers import Stream, copy_of, events, overview, start_agent
from tests.explore.host import RECONNECT_S


def test_clone_is_refused_and_the_original_stays_connected(cluster):
    clone = copy_of(cluster, cluster.host("w1"), machine_id="another")
    start_agent(cluster, clone)
    cluster.wait(3 * RECONNECT_S)
    (host,) = (host for host in overview(cluster).hosts if host.name == "w1")
    assert host.connected
    first, second = host.refused_hint.splitlines()
    assert all(fact in host.refusal for fact in ("of w1", "machine-id another", "machine-2"))
    assert "`echo machine-2 >/etc/machine-id`" in first
    assert "`kfctl reset`" in second
    assert clone.specs == []
    assert len(events(cluster, "HostRefused")) == 1

    clone.other_facts["machine_id"] = "machine-2"
    cluster.wait(2 * RECONNECT_S)
    assert not cluster.coordinator.sessions.session("w1").refused


def test_restored_disk_is_reported_once(cluster):
    cluster.stop_agent("w1")
    reached = cluster.coordinator.records.require_host("w1").observed_generation
    assert reached > 1
    for generation in (reached, reached - 1, reached - 1):
        stream = Stream(cluster, cluster.host("w1"), generation=generation)
        assert "spec" in stream.kinds
        stream.close()
    (event,) = events(cluster, "HostGenerationRegressed")
    assert f"generation {reached - 1}, was {reached}" in event.message
