"""Adding, changing and removing `bgp`."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus, Check
from kubefort.model.network.bgp import peers_of
from kubefort.model.operations.operation import LabelArguments, NodeChange
from kubefort.model.settings.host_files import secret_name, sources
from kubefort_coordinator.lifecycle.apply import view
from msgspec.structs import replace

from tests.support.coordinator import plans
from tests.support.coordinator.plans import succeeds

ROUTER_AS = 65001
PLANES = {"address": "192.0.2.252", "as": ROUTER_AS, "hosts": ("cp1", "cp2", "cp3")}
WORKERS = {"address": "192.0.2.253", "as": ROUTER_AS, "hostSelector": {"a": "b"}, "passwordFile": "file"}
PASSWORD = b"SECRET-1"


@pytest.fixture
def cluster(simulate):
    """A cluster without a virtual IP, whose only worker has the label a=b."""
    cluster = simulate(3, 1, vip=None)
    succeeds(cluster.run("label", LabelArguments("w1", NodeChange({"a": "b"}))))
    return cluster


def plan(cluster, *peers, vip=None, **fields):
    bgp = {"localAS": 65010, "peers": peers, **fields} if peers else None
    files = {"file": PASSWORD} if any("passwordFile" in peer for peer in peers) else {}
    return plans.plan(cluster, {"bgp": bgp, "vip": vip}, files)


def apply(cluster, *peers, **fields):
    ((kind, arguments),) = plan(cluster, *peers, **fields).operations
    return cluster.run(kind, arguments)


def generations(cluster):
    return [host.spec.generation for host in cluster.hosts]


def test_only_the_hosts_of_a_peer_get_it_and_its_password(cluster):
    coordinator = cluster.coordinator
    succeeds(apply(cluster, PLANES))
    before = generations(cluster)
    succeeds(apply(cluster, PLANES, WORKERS))
    assert plan(cluster, PLANES, WORKERS).operations == ()
    assert generations(cluster)[:3] == before[:3]
    assert sources(cluster.host("cp1").spec.cluster) == ()
    (name,) = map(secret_name, sources(cluster.host("w1").spec.cluster))
    assert coordinator.credentials.secret(name, "w1") == PASSWORD
    assert PASSWORD not in document.encode((view.of_cluster(coordinator), plan(cluster).differences))

    succeeds(apply(cluster))
    assert [(host.spec.cluster.bgp, host.spec.restarts) for host in cluster.hosts] == [(None, {})] * 4
    assert coordinator.pki.stored_files() == set()


def test_a_change_that_breaks_a_session_is_reverted_and_reaches_no_other_host(cluster):
    def refuse_another_as(spec, status):
        wrong = [peer for peer in peers_of(spec.cluster.bgp, spec.node) if peer.remote_as != ROUTER_AS]
        sessions = tuple(BgpSession(peer.address, "down", failure=BgpFailure.PEER_AS) for peer in wrong)
        return replace(status, bgp=BgpStatus(sessions)) if wrong else status

    for host in cluster.hosts:
        host.edit_status = refuse_another_as
    succeeds(apply(cluster, PLANES))
    before = {host: host.spec for host in cluster.hosts}
    state = apply(cluster, PLANES | {"as": 65002})
    assert state.status == "paused"
    assert BgpFailure.PEER_AS in state.error
    assert all(host.spec.cluster.bgp == spec.cluster.bgp for host, spec in before.items())
    assert sum(host.spec.generation != spec.generation for host, spec in before.items()) == 1


def test_a_host_cannot_lose_the_peer_that_it_needs(cluster):
    vip = {"address": "198.51.100.10", "mode": "bgp"}
    assert [kind for kind, _ in plan(cluster, PLANES, vip=vip).operations] == ["configure", "load-balancer"]
    with pytest.raises(InvalidInput, match="cp1"):
        plan(cluster, WORKERS, vip=vip)
    with pytest.raises(InvalidInput, match="w1"):
        plan(cluster, PLANES, announcePodRanges=True)
    succeeds(apply(cluster, PLANES, WORKERS, announcePodRanges=True))
    with pytest.raises(InvalidInput, match="w1"):
        cluster.start("label", LabelArguments("w1", NodeChange({"a": None})))


def test_a_host_that_cannot_run_bird_is_found_before_any_host_changes(cluster):
    worker = cluster.host("w1")
    worker.preflight = (Check("BGP", "error", "no binary"),)
    before = generations(cluster)
    state = apply(cluster, PLANES, WORKERS, announcePodRanges=True)
    assert (state.status, "w1: [BGP] no binary" in state.error) == ("failed", True)
    assert generations(cluster) == before

    succeeds(apply(cluster, PLANES, WORKERS | {"hostSelector": {"rack": "2"}}))
    assert cluster.run("label", LabelArguments("w1", NodeChange({"rack": "2"}))).status == "failed"
    assert "rack" not in worker.spec.node.labels
