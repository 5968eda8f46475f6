"""Order, batches and limits in an upgrade of many hosts."""

from tests.explore.rollouts import (
    cordoned,
    upgrade,
)
from tests.explore.templates import NEW


def test_order_batches_and_limits_hold(simulate):
    cluster, canaries = simulate(1, 12, dns="none"), ("w3", "w9")  # the pods of CoreDNS would change the batches
    batches = []

    def note_batch(spec):
        if spec.upgrade and spec.upgrade.step == "node" and cordoned(cluster) not in batches:
            batches.append(cordoned(cluster))

    for host in cluster.hosts:
        host.on_apply = note_batch
    state = upgrade(cluster, max_unavailable="33%", groups=(canaries,))
    assert (state.status, state.error) == ("succeeded", "")
    assert batches == [{"cp1"}, {*canaries}, {"w1", "w2", "w4", "w5"}, {"w6", "w7", "w8", "w10"}, {"w11", "w12"}]
    assert {(host.running["kubelet"].release, host.starts["kubelet"]) for host in cluster.hosts} == {(NEW, 2)}
    assert cordoned(cluster) == set()
