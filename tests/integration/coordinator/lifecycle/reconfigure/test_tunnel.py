"""`bgp.announcePodRanges` on a running cluster."""

import itertools

from kubefort_agent.core.components.network import pod_routes

from tests.support.coordinator.plans import apply, succeeds

ANNOUNCING = {"localAS": 65010, "peers": [{"address": "192.0.2.253", "as": 65001}], "announcePodRanges": True}


def test_each_pair_of_hosts_has_a_path_while_announcements_start_and_stop(cluster):
    applied = {host.name: ("send", False) for host in cluster.hosts}
    cuts = []

    def note(spec):
        routes = pod_routes(spec)
        applied[spec.node.name] = (routes.use if routes else "", spec.cluster.announces_pods)
        for (sender, _), (receiver, announces) in itertools.permutations(applied.values(), 2):
            if not (receiver if sender == "send" else announces):
                cuts.append(dict(applied))

    for host in cluster.hosts:
        host.on_apply = note
    for bgp, expected in ((ANNOUNCING, ("", True)), (None, ("send", False))):
        succeeds(apply(cluster, {"bgp": bgp}))
        assert (cuts, set(applied.values())) == ([], {expected})
        assert cluster.coordinator.records.require_cluster().tunnel == ""
