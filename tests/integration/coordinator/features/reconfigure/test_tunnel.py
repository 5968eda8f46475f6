"""`bgp.announcePodRanges` on a running cluster, with real streams and simulated hosts."""

import itertools
import json

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import BgpSession, BgpStatus, NodeStatus
from kubefort.model.network.bgp import peers_of
from kubefort.model.operations.operation import ApplyArguments
from kubefort_agent.core.components.network import pod_routes
from kubefort_coordinator.features.apply import planner
from msgspec.structs import replace

from tests.support.coordinator.running import QUICK_GATE, Running

ANNOUNCING = {"localAS": 65010, "peers": [{"address": "192.0.2.254", "as": 65001}], "announcePodRanges": True}


async def test_each_pair_of_hosts_has_a_path_while_announcements_start_and_stop(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    applied = {host.name: ("send", False) for host in coordinator.hosts.members()}
    cuts = []

    def report(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        routes = pod_routes(spec)
        applied[spec.node.name] = (routes.use if routes else "", spec.cluster.announces_pods)
        for (sender, _), (receiver, announces) in itertools.permutations(applied.values(), 2):
            if not (receiver if sender == "send" else announces):
                cuts.append(dict(applied))
        sessions = tuple(BgpSession(each.address, "established") for each in peers_of(spec.cluster.bgp, spec.node))
        return replace(status, bgp=BgpStatus(sessions) if sessions else None)

    for host in running.world.hosts:
        host.fault = report
    for bgp, expected in ((ANNOUNCING, ("", True)), (None, ("send", False))):
        file = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "bgp": bgp}).encode()
        ((kind, arguments),) = planner.plan(ApplyArguments("f", file, gate=QUICK_GATE), coordinator).operations
        state = await running.end((await running.start(kind, arguments)).id)
        assert (state.status, cuts, set(applied.values())) == ("succeeded", [], {expected})
        assert coordinator.records.require_cluster().tunnel == ""
