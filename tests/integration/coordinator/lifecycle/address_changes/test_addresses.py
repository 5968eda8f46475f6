"""New addresses: planned, found at boot, and for all hosts at once."""

import contextlib

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.certificates import certificate
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import RelocateArguments, SetAddressArguments
from kubefort.model.settings.cluster import HostEntry, VirtualIP
from kubefort_agent import desired
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.peer_redirect import PeerRedirect
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.core.api import claims
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.lifecycle.address_changes import controller, host_addresses
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from msgspec.structs import replace

OLD, NEW, STORAGE = "192.0.2.0/24", "198.51.100.0/24", "172.20.0.0/24"
CONTROL_PLANES = ("cp1", "cp2", "cp3")
NAMES = (*CONTROL_PLANES, "w1")
LOOPBACK = "127.0.0.1"


@pytest.fixture
def cluster(simulate):
    """Return cp1 to cp3 and w1 at 192.0.2.1 to .4, each also on STORAGE. cp1 has the coordinator and the endpoint."""
    cluster = simulate(3, 1, vip=None)
    with cluster.coordinator.publisher.transaction():
        for number, host in enumerate(cluster.hosts, 1):
            own = (host.address, f"172.20.0.{number}")
            host.other_facts = {"machine_id": host.facts.machine_id, "addresses": own, "networks": (OLD, STORAGE)}
            cluster.coordinator.publisher.update_host(host.name, facts=host.facts)
        cluster.coordinator.records.put_settings(CoordinatorSettings("192.0.2.1"))
    cluster.wait()
    return cluster


def boot(cluster, name, *addresses, network=OLD, also=STORAGE, source=""):
    """Reconnect a host with these addresses. Its connection comes from the first one, or appears to from `source`."""
    host = cluster.host(name)
    host.address = addresses[0]
    host.other_facts |= {"addresses": addresses, "networks": (network, also)}
    cluster.stop_agent(name)
    cluster.start_agent(name)
    if source:
        cluster.coordinator.sessions.session(name).source = source


def boot_all(cluster, last_bytes):
    """Reconnect hosts with the addresses that end in these numbers, and return the addresses by host name."""
    new = {name: f"192.0.2.{last}" for name, last in last_bytes.items()}
    for name, address in new.items():
        boot(cluster, name, address)
    return new


def step(cluster):
    cluster.do(controller.step(cluster.coordinator))


def follow(cluster):
    """Run the controller twice, far enough apart for the evidence to count."""
    step(cluster)
    cluster.wait(controller.CONFIRM_S)
    step(cluster)


def addresses(cluster):
    return [cluster.coordinator.records.require_host(name).address for name in NAMES]


def configure(cluster, **settings):
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, **settings))


def set_address(cluster, name, address):
    return cluster.run("set-address", SetAddressArguments({name: address}))


def announced(cluster):
    """Have the controller annotate the nodes, and return node → the coordinator's address on it."""
    cluster.do(controller.annotate_nodes(cluster.coordinator, {}))
    annotations = {name: cluster.node(name)["metadata"].get("annotations", {}) for name in NAMES}
    return {name: own[COORDINATOR_ADDRESS] for name, own in annotations.items() if COORDINATOR_ADDRESS in own}


def test_planned_change_reaches_everything_and_ends_when_the_old_address_is_gone(cluster):
    coordinator, cp1, new = cluster.coordinator, cluster.host("cp1"), "192.0.2.41"
    boot(cluster, "cp1", "192.0.2.1", new)
    state = set_address(cluster, "cp1", new)
    assert (state.status, state.error) == ("succeeded", "")
    assert cluster.etcd.log == ["cp2 leads", f"cp1 moves to https://{new}:2380"]
    worker = cluster.host("w1")
    assert (worker.spec.peers[0].address, worker.spec.cluster.endpoint) == (new, f"{new}:6443")
    assert worker.routes.routes[cp1.spec.node.pod_cidrs[0]] == new == coordinator.records.settings().address
    assert new in cluster.api.get("configmaps", "kube-proxy", "kube-system")["data"]["kubeconfig.conf"]

    def with_old_address():
        names = ("apiserver", "etcd/server", "etcd/peer")
        return {
            name for name in names if "192.0.2.1" in certificate(name, cp1.spec.cluster, cp1.spec.node).ip_addresses
        }

    follow(cluster)
    assert with_old_address() == {"etcd/peer"}  # its connections still come from there
    boot(cluster, "cp1", new)
    follow(cluster)
    assert with_old_address() == set()
    assert "kubelet" in cp1.spec.restarts
    assert set_address(cluster, "cp1", new).id == ""


def test_planned_change_waits_until_etcd_can_do_without_the_member(cluster):
    cluster.host("cp3").member.errors = ("corrupt",)
    boot(cluster, "cp2", "192.0.2.2", "192.0.2.42")
    cluster.start("set-address", SetAddressArguments({"cp2": "192.0.2.42"}))
    cluster.wait(60)
    assert [phase.name for phase in cluster.operation().phases if phase.waiting_for] == ["switch-address"]
    assert addresses(cluster)[1] == "192.0.2.2"
    cluster.host("cp3").member.errors = ()
    assert cluster.finish().status == "succeeded"


def test_address_that_the_cluster_cannot_use_is_refused(cluster):
    before = addresses(cluster)
    configure(cluster, vip=VirtualIP("192.0.2.100"), service_load_balancer=ServiceLoadBalancer(("192.0.2.200",)))
    claimed = ("192.0.2.2", "192.0.2.100", "192.0.2.200", "10.96.0.1", "10.244.0.1", "198.51.100.4", "fd00::4")
    boot(cluster, "w1", "192.0.2.4", *claimed)
    for address in (*claimed, "192.0.2.44", "192.0.2.44/24", "w1"):
        with pytest.raises((Refused, InvalidInput)):
            set_address(cluster, "w1", address)
    assert addresses(cluster) == before


@pytest.mark.parametrize(("name", "etcd_log"), [("w1", []), ("cp2", ["cp2 moves to https://192.0.2.50:2380"])])
def test_host_that_boots_with_another_address_is_followed(cluster, name, etcd_log):
    index = NAMES.index(name)
    boot(cluster, name, "192.0.2.50", f"172.20.0.{index + 1}")
    step(cluster)
    assert "192.0.2.50" not in addresses(cluster)
    follow(cluster)
    assert (addresses(cluster)[index], cluster.etcd.log) == ("192.0.2.50", etcd_log)
    assert cluster.coordinator.records.require_host(name).previous_addresses == ()
    assert cluster.host(name).spec.restarts == {}


@pytest.mark.parametrize("kind", ["set-address", "relocate"])
@pytest.mark.parametrize(
    "last_bytes",
    [
        pytest.param({"cp2": 4, "w1": 2}, id="worker and control plane"),
        pytest.param({"cp1": 2, "cp2": 1}, id="two members, with the endpoint"),
        pytest.param({"cp1": 2, "cp2": 3, "cp3": 1}, id="ring of members"),
        pytest.param({"cp1": 2, "cp2": 4, "w1": 1}, id="ring with a worker"),
        pytest.param({"cp2": 3, "cp3": 50}, id="chain"),
    ],
)
def test_hosts_that_have_each_others_addresses_move_together(cluster, kind, last_bytes):
    records = cluster.coordinator.records
    moved = boot_all(cluster, last_bytes)
    expected = dict(zip(NAMES, addresses(cluster), strict=True)) | moved

    state = cluster.run(kind, SetAddressArguments(moved) if kind == "set-address" else RelocateArguments())

    assert (state.status, state.error, addresses(cluster)) == ("succeeded", "", list(expected.values()))
    for name in CONTROL_PLANES:
        assert cluster.host(name).member.peer_url == f"https://{expected[name]}:2380"
    assert not any(host.previous_addresses or host.awaits_peer_url for host in records.hosts())
    assert records.settings().address == expected["cp1"]
    assert records.require_cluster().cluster.endpoint == f"{expected['cp1']}:6443"
    for host in cluster.hosts:
        assert cluster.coordinator.routes.table.routes[host.spec.node.pod_cidrs[0]] == expected[host.name]


def test_member_gets_a_peer_url_only_after_every_host_has_stopped_redirecting_it(cluster):
    coordinator, log = cluster.coordinator, cluster.etcd.log
    new = boot_all(cluster, {"cp2": 3, "cp3": 2})
    moved = [
        host_addresses.with_address(coordinator, coordinator.records.require_host(name), new[name]) for name in new
    ]
    host_addresses.move(coordinator, moved, coordinator.records.require_cluster().cluster)

    def step_when_converged():
        """Return what cp1, which has not moved, redirects after the step."""
        cluster.wait_until(lambda: not any(not_converged(coordinator, name) for name in CONTROL_PLANES))
        step(cluster)
        redirects = desired._peer_redirect(cluster.host("cp1").spec)
        return [move for redirect in redirects if isinstance(redirect, PeerRedirect) for move in redirect.moves]

    assert step_when_converged() == [("192.0.2.3", "192.0.2.2")]
    assert log == ["cp2 moves to https://192.0.2.3:9"]
    assert [name for name in CONTROL_PLANES if "etcd" in cluster.host(name).spec.restarts] == ["cp2"]

    cluster.wait(30)
    cluster.stop_agent("cp1")
    coordinator.publisher.update_host("cp1", restarts={"kubelet": "now"})  # cp1 is now behind its spec
    step(cluster)
    assert len(log) == 1
    cluster.start_agent("cp1")
    assert step_when_converged() == []
    step_when_converged()
    assert log[1:] == ["cp3 moves to https://192.0.2.2:2380", "cp2 moves to https://192.0.2.3:2380"]


def test_exchange_is_refused_unless_the_other_host_has_given_up_its_address(cluster):
    before = addresses(cluster)

    def refused(new):
        with pytest.raises(Refused):
            cluster.start("set-address", SetAddressArguments(new))

    both = boot_all(cluster, {"cp2": 4, "w1": 2})
    follow(cluster)
    refused({"w1": both["w1"]})
    boot(cluster, "cp2", "192.0.2.4", "192.0.2.2")
    refused(both)
    cluster.stop_agent("cp2")
    refused(both)
    assert addresses(cluster) == before


def test_hosts_find_a_coordinator_whose_new_address_is_still_another_hosts(cluster):
    cluster.stop_agent("w1")
    boot(cluster, "cp1", "192.0.2.4", source=LOOPBACK)
    follow(cluster)
    assert announced(cluster) == {"w1": "192.0.2.4"}


def test_worker_returns_to_an_address_that_it_gave_up(cluster):
    boot(cluster, "w1", "192.0.2.4", "192.0.2.44")
    assert set_address(cluster, "w1", "192.0.2.44").status == "succeeded"
    boot(cluster, "w1", "192.0.2.44")
    follow(cluster)
    assert "kubelet" in cluster.host("w1").spec.restarts
    boot(cluster, "w1", "192.0.2.4")
    follow(cluster)
    assert addresses(cluster)[3] == "192.0.2.4"


def test_dual_stack_host_keeps_its_second_address_unless_that_is_the_one_to_change(cluster):
    for last, host in enumerate(cluster.hosts, 1):
        host.other_facts["addresses"] = (host.address, f"fd00::{last}")
        cluster.coordinator.publisher.update_host(host.name, facts=host.facts)
    configure(cluster, pod_subnets=("10.244.0.0/16", "fd01::/56"), service_subnets=("10.96.0.0/12", "fd02::/108"))
    boot(cluster, "w1", "192.0.2.4", "fd01:0:0:3::1", "fd00::44", "fd00::4", "192.0.2.44")
    for new, second in (("192.0.2.44", "fd00::4"), ("FD00::44", "fd00::44")):
        assert set_address(cluster, "w1", new).status == "succeeded"
        node = cluster.host("w1").spec.node
        assert (node.address, node.second_address) == ("192.0.2.44", second)


def test_nothing_is_followed_without_evidence(cluster):
    configure(cluster, vip=VirtualIP("192.0.2.100"), service_load_balancer=ServiceLoadBalancer(("192.0.2.200",)))
    for case, own, network, source in (
        ("missing link or late lease", ("172.20.0.4",), STORAGE, ""),
        ("still has its address", ("192.0.2.4", "192.0.2.50"), OLD, "192.0.2.50"),
        ("two new addresses", ("192.0.2.51", "192.0.2.52"), OLD, ""),
        ("only claimed", ("192.0.2.53",), OLD, "192.0.2.77"),
        ("another host's", ("192.0.2.2",), OLD, ""),
        ("virtual IP", ("192.0.2.100",), OLD, ""),
        ("Service address", ("192.0.2.200",), OLD, ""),
        ("another network", ("198.51.100.4",), NEW, ""),
    ):
        boot(cluster, "w1", *own, network=network, source=source)
        follow(cluster)
        assert addresses(cluster)[3] == "192.0.2.4", case
    boot(cluster, "w1", "192.0.2.53")
    follow(cluster)
    assert addresses(cluster)[3] == "192.0.2.53"


def test_each_step_follows_few_hosts_and_refused_ones_do_not_starve_the_rest(cluster, monkeypatch):
    monkeypatch.setattr(controller, "FOLLOWED_PER_STEP", 1)
    boot(cluster, "cp2", "192.0.2.3")
    boot(cluster, "w1", "192.0.2.50")
    follow(cluster)
    assert addresses(cluster)[3] == "192.0.2.4"
    step(cluster)
    assert addresses(cluster)[1:] == ["192.0.2.2", "192.0.2.3", "192.0.2.50"]


@pytest.mark.parametrize(("source", "expected"), [("192.0.2.50", "192.0.2.4"), (LOOPBACK, "192.0.2.50")])
def test_worker_takes_the_coordinators_address_along_only_if_it_runs_it(cluster, source, expected):
    records = cluster.coordinator.records
    records.put_settings(CoordinatorSettings("192.0.2.4"))
    boot(cluster, "w1", "192.0.2.50", source=source)
    follow(cluster)
    assert (addresses(cluster)[3], records.settings().address) == ("192.0.2.50", expected)


def test_no_host_enrols_with_an_address_that_etcd_may_still_list(cluster):
    cluster.coordinator.publisher.update_host("cp2", previous_addresses=("192.0.2.42",))
    with pytest.raises(Refused, match="cp2"):
        cluster.join("cp4", "control-plane", address="192.0.2.42")


def test_address_of_a_removed_host_is_free_although_the_bootstrap_listed_it(cluster):
    records = cluster.coordinator.records
    record = records.require_cluster()
    record = replace(record, expected=(*record.expected, HostEntry("gone", "worker", "192.0.2.42")))
    new = replace(records.require_host("w1"), name="w2", address="192.0.2.42")
    claims.check_addresses(record, new, records)
    with pytest.raises(Refused, match="gone"):
        claims.check_addresses(replace(record, bootstrapped=False), new, records)


def test_subnet_mask_that_disagrees_with_the_control_plane_is_reported(cluster):
    for network, is_wrong in ((OLD, False), ("192.0.0.0/16", False), ("192.0.2.4/30", True), (NEW, False)):
        boot(cluster, "w1", "192.0.2.4", network=network)
        assert bool(preflight.subnet_mask(cluster.coordinator, "w1")) == is_wrong, network


def test_host_with_on_link_routes_does_not_veto_an_address(cluster):
    boot(cluster, "cp3", "192.0.2.3", network="172.17.0.0/16")
    boot(cluster, "w1", "192.0.2.50")
    follow(cluster)
    assert addresses(cluster)[3] == "192.0.2.50"


@pytest.mark.parametrize("mode", ["layer2", "bgp"])
def test_hosts_move_to_another_rack(cluster, mode):
    coordinator, request = cluster.coordinator, SetAddressArguments({"w1": "198.51.100.4"})
    configure(cluster, vip=VirtualIP("192.0.2.100", mode=mode))
    boot(cluster, "w1", "192.0.2.4", "198.51.100.4", also=NEW)
    with pytest.raises(Refused):  # it may be a network that only this host has
        cluster.start("set-address", request)
    boot(cluster, "w1", "192.0.2.4", "198.51.100.4", also=NEW, source="198.51.100.4")
    cluster.start("set-address", request)
    cluster.wait_until(lambda: "198.51.100.4" in coordinator.routes.table.routes.values())

    boot(cluster, "cp3", "198.51.100.3", network=NEW)
    host = coordinator.records.require_host("cp3")
    moved = host_addresses.with_address(coordinator, host, "198.51.100.3")
    with pytest.raises(Refused) if mode == "layer2" else contextlib.nullcontext():
        host_addresses.check(coordinator, [moved], coordinator.records.require_cluster().cluster)
    with pytest.raises(Refused) if mode == "layer2" else contextlib.nullcontext():
        host_addresses.require_vip_nearby(coordinator, host)


def test_cluster_is_relocated_into_several_racks(cluster):
    new = ["198.51.100.1", "198.51.100.66", "198.51.100.131", "198.51.100.196"]
    for rack, (name, address) in enumerate(zip(NAMES, new, strict=True)):
        boot(cluster, name, address, network=f"198.51.100.{64 * rack}/26")
    state = cluster.run("relocate", RelocateArguments(new[0]))
    assert (state.status, state.error, addresses(cluster)) == ("succeeded", "", new)


def test_skipped_host_gets_routes_once_it_connects_from_its_old_subnet(cluster):
    cluster.stop_agent("w1")
    for last, name in enumerate(CONTROL_PLANES, 1):
        boot(cluster, name, f"198.51.100.{last}", network=NEW)
    state = cluster.run("relocate", RelocateArguments("198.51.100.1", skipped=("w1",)))
    assert (state.status, state.error) == ("succeeded", "")
    follow(cluster)
    assert "192.0.2.4" not in cluster.host("cp1").routes.routes.values()
    boot(cluster, "w1", "192.0.2.4")
    follow(cluster)
    assert "192.0.2.4" in cluster.host("cp1").routes.routes.values()


def test_restored_member_is_still_recognized_by_its_id_after_two_moves(cluster):
    coordinator, host = cluster.coordinator, cluster.host("cp2")
    host.token = "restored-1"
    coordinator.publisher.update_host(
        "cp2", etcd=replace(coordinator.records.require_host("cp2").etcd, token=host.token)
    )
    for address in ("192.0.2.50", "192.0.2.51"):
        boot(cluster, "cp2", address)
        follow(cluster)
    assert addresses(cluster)[1] == "192.0.2.51"
    origins = desired._etcd_origin(Context(host.spec, HostFacts()))
    assert list(origins) == [EtcdOrigin("restored-1", "cp2", "https://192.0.2.2:2380")]


def test_disconnected_hosts_find_the_coordinators_new_address_on_their_nodes(cluster):
    cluster.stop_agent("w1")
    boot(cluster, "cp1", "192.0.2.50", source=LOOPBACK)
    follow(cluster)
    assert announced(cluster) == {"w1": "192.0.2.50"}


def test_relocation_waits_for_all_hosts_and_a_skipped_one_follows_later(cluster):
    coordinator, worker, before = cluster.coordinator, cluster.host("w1"), addresses(cluster)
    cluster.stop_agent("cp3")
    coordinator.publisher.update_cluster(other_vips=(VirtualIP("192.0.2.100"),))  # of an aborted change
    for name, last in (("cp1", 1), ("cp2", 2), ("w1", 4)):
        boot(cluster, name, f"198.51.100.{last}", network=NEW)
    follow(cluster)
    cluster.start("relocate", RelocateArguments("198.51.100.1"))
    cluster.wait(30)
    assert ("cp3" in cluster.operation().phases[0].waiting_for, addresses(cluster)) == (True, before)

    skipping = RelocateArguments("198.51.100.1", skipped=("cp3",))
    state = cluster.run("relocate", skipping)
    assert (state.status, state.error) == ("succeeded", "")
    assert addresses(cluster) == ["198.51.100.1", "198.51.100.2", "192.0.2.3", "198.51.100.4"]
    assert cluster.etcd.log == ["cp1 moves to https://198.51.100.1:2380", "cp2 moves to https://198.51.100.2:2380"]
    assert sorted(coordinator.routes.table.routes.values()) == ["198.51.100.1", "198.51.100.2", "198.51.100.4"]
    assert [bool(peer.pod_cidrs) for peer in worker.spec.peers] == [True, True, False]
    assert coordinator.records.require_cluster().cluster.endpoint == "198.51.100.1:6443"
    assert cluster.host("cp1").spec.vips == ()
    assert cluster.start("relocate", skipping).id == ""

    boot(cluster, "cp3", "198.51.100.3", network=NEW)
    follow(cluster)
    assert worker.spec.peers[2].pod_cidrs
    assert cluster.etcd.log[2:] == ["cp3 moves to https://198.51.100.3:2380"]


def test_relocation_that_cannot_work_changes_nothing(cluster):
    before = addresses(cluster)
    configure(cluster, vip=VirtualIP("192.0.2.100"))

    def refused(**values):
        with pytest.raises((Refused, InvalidInput)):
            cluster.start("relocate", RelocateArguments("198.51.100.1", **values))

    refused(vip="192.0.2.101")  # no host has moved
    for last, name in enumerate(NAMES, 1):
        boot(cluster, name, f"198.51.100.{last}", network=NEW)
    refused()  # the virtual IP is on the old network
    refused(vip="198.51.100.2")
    refused(vip="nonsense")
    refused(vip="198.51.100.100", endpoint="a:b")
    refused(vip="198.51.100.100", service_addresses=("198.51.100.200",))
    refused(vip="198.51.100.100", addresses={"w1": "198.51.100.44"})
    refused(vip="198.51.100.100", skipped=("w9",))
    assert addresses(cluster) == before
    assert cluster.start("relocate", RelocateArguments("198.51.100.1", "198.51.100.100"), dry_run=True).phases
