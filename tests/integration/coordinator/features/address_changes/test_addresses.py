"""New addresses: planned, found at boot, and for all hosts at once. etcd and the API are fakes."""

import contextlib
from typing import Any

import grpc.aio
import pytest
from kubefort.errors import Refused
from kubefort.kubeadm.certificates import certificate
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.network.bgp import AddressMode
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import OperationState, RelocateArguments, SetAddressArguments
from kubefort.model.settings.cluster import VirtualIP
from kubefort_agent import desired
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.peer_redirect import PeerRedirect
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.core.api import claims
from kubefort_coordinator.core.checks import preflight
from kubefort_coordinator.core.checks.etcd_members import peer_url
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.features.address_changes import controller, host_addresses
from msgspec.structs import replace

from tests.support.coordinator.running import CONTROL_PLANES, ENTRIES, QUICK_GATE, Running, arguments

OLD, NEW = "192.0.2.0/24", "198.51.100.0/24"
NAMES = (*CONTROL_PLANES, "w-1")


@pytest.fixture(autouse=True)
async def cluster(running: Running) -> None:
    """Bootstrap cp-1 to cp-3 and w-1 at 192.0.2.1 to .4. cp-1 has the coordinator and the endpoint."""
    state = await running.start("bootstrap", arguments())
    for number, entry in enumerate(ENTRIES, 1):
        own = (f"192.0.2.{number}", f"172.20.0.{number}")
        await running.join(entry.name, entry.role, addresses=own, networks=(OLD, "172.20.0.0/24"))
    assert (await running.end(state.id)).status == "succeeded"
    running.world.coordinator.records.put_settings(CoordinatorSettings("192.0.2.1"))
    running.fakes.etcd.log.clear()


async def boot(
    running: Running, name: str, *addresses: str, network: str = OLD, also: str = "172.20.0.0/24", source: str = ""
) -> None:
    """Reconnect a host with these addresses. Its connection appears to come from `source`, or else the first one."""
    host, coordinator = running.world.host_named(name), running.world.coordinator
    await host.stop()
    host.addresses, host.networks = addresses, (network, also)
    host.start()
    await running.world.until(lambda: coordinator.sessions.facts_of(name) is not None)
    coordinator.sessions.session(name).source = source or addresses[0]


async def follow(running: Running) -> None:
    """Run the controller twice, far enough apart for the evidence to count."""
    coordinator = running.world.coordinator
    await controller.step(coordinator)
    later = coordinator.monotonic() + controller.CONFIRM_S
    coordinator.monotonic = lambda: later
    await controller.step(coordinator)


def addresses(running: Running) -> list[str]:
    return [running.world.coordinator.records.require_host(name).address for name in NAMES]


def configure(running: Running, **settings: Any) -> None:
    coordinator = running.world.coordinator
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, **settings))


async def set_address(running: Running, name: str, address: str) -> OperationState:
    return await running.start("set-address", SetAddressArguments({name: address}, gate=QUICK_GATE))


async def test_planned_change_reaches_everything_and_ends_when_the_old_address_is_gone(running: Running) -> None:
    coordinator, new = running.world.coordinator, "192.0.2.41"
    await boot(running, "cp-1", "192.0.2.1", new)
    state = await running.end((await set_address(running, "cp-1", new)).id)
    assert (state.status, state.error) == ("succeeded", "")
    assert running.fakes.etcd.log == [
        "https://192.0.2.2:2380 leads",
        f"https://192.0.2.1:2380 becomes https://{new}:2380",
    ]
    own, worker = coordinator.publisher.spec("cp-1"), coordinator.publisher.spec("w-1")
    assert (worker.peers[0].address, worker.cluster.endpoint) == (new, f"{new}:6443")
    assert coordinator.routes.table.routes[own.node.pod_cidrs[0]] == new == coordinator.records.settings().address
    proxy = [each for each in running.fakes.kubernetes.objects if "kubeconfig.conf" in each.get("data", {})][-1]
    assert new in proxy["data"]["kubeconfig.conf"]

    def with_old_address() -> set[str]:
        spec = coordinator.publisher.spec("cp-1")
        found = (certificate(name, spec.cluster, spec.node) for name in ("apiserver", "etcd/server", "etcd/peer"))
        return {each.name for each in found if each and "192.0.2.1" in each.ip_addresses}

    await follow(running)
    assert with_old_address() == {"etcd/peer"}  # its connections still come from there
    await boot(running, "cp-1", new)
    await follow(running)
    assert with_old_address() == set()
    assert "kubelet" in coordinator.publisher.spec("cp-1").restarts
    assert (await set_address(running, "cp-1", new)).id == ""


async def test_planned_change_waits_until_etcd_can_do_without_the_member(running: Running) -> None:
    running.fakes.etcd.sick.add("https://192.0.2.3:2379")
    await boot(running, "cp-2", "192.0.2.2", "192.0.2.42")
    id = (await set_address(running, "cp-2", "192.0.2.42")).id
    state = running.world.server.runner.state
    await running.world.until(lambda: any(p.name == "switch-address" and p.waiting_for for p in state(id).phases))
    assert addresses(running)[1] == "192.0.2.2"
    running.fakes.etcd.sick.clear()
    assert (await running.end(id)).status == "succeeded"


async def test_address_that_the_cluster_cannot_use_is_refused(running: Running) -> None:
    before = addresses(running)
    configure(running, vip=VirtualIP("192.0.2.100"), service_load_balancer=ServiceLoadBalancer(("192.0.2.200",)))
    claimed = ("192.0.2.2", "192.0.2.100", "192.0.2.200", "10.96.0.1", "10.244.0.1", "198.51.100.4", "fd00::4")
    await boot(running, "w-1", "192.0.2.4", *claimed)
    for address in (*claimed, "192.0.2.44", "192.0.2.44/24", "w-1"):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await set_address(running, "w-1", address)
        assert caught.value.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT), address
    assert addresses(running) == before


@pytest.mark.parametrize(("name", "index"), [("w-1", 3), ("cp-2", 1)])
async def test_host_that_boots_with_another_address_is_followed(running: Running, name: str, index: int) -> None:
    coordinator = running.world.coordinator
    await boot(running, name, "192.0.2.50", f"172.20.0.{index + 1}")
    await controller.step(coordinator)
    assert "192.0.2.50" not in addresses(running)
    await follow(running)
    assert addresses(running)[index] == "192.0.2.50"
    assert running.fakes.etcd.log == ["https://192.0.2.2:2380 becomes https://192.0.2.50:2380"] * (name == "cp-2")
    assert coordinator.records.require_host(name).previous_addresses == ()
    assert coordinator.publisher.spec(name).restarts == {}


async def boot_all(running: Running, last_bytes: dict[str, int]) -> dict[str, str]:
    """Reconnect hosts with the addresses that end in these numbers, and return the addresses by host name."""
    new = {name: f"192.0.2.{last}" for name, last in last_bytes.items()}
    for name, address in new.items():
        await boot(running, name, address)
    return new


@pytest.mark.parametrize("kind", ["set-address", "relocate"])
@pytest.mark.parametrize(
    "last_bytes",
    [
        pytest.param({"cp-2": 4, "w-1": 2}, id="worker and control plane"),
        pytest.param({"cp-1": 2, "cp-2": 1}, id="two members, with the endpoint"),
        pytest.param({"cp-1": 2, "cp-2": 3, "cp-3": 1}, id="ring of members"),
        pytest.param({"cp-1": 2, "cp-2": 4, "w-1": 1}, id="ring with a worker"),
        pytest.param({"cp-2": 3, "cp-3": 50}, id="chain"),
    ],
)
async def test_hosts_that_have_each_others_addresses_move_together(
    running: Running, kind: str, last_bytes: dict[str, int]
) -> None:
    coordinator = running.world.coordinator
    members = running.fakes.etcd.members_
    host_at = {peer_url(host): host.name for host in coordinator.records.control_plane_hosts()}
    member_ids = {host_at[member.peer_urls[0]]: member.id for member in members.values()}
    expected = dict(zip(NAMES, addresses(running), strict=True)) | await boot_all(running, last_bytes)
    named = {name: expected[name] for name in last_bytes}
    request = SetAddressArguments(named) if kind == "set-address" else RelocateArguments()

    state = await running.end((await running.start(kind, request)).id)

    assert (state.status, state.error, addresses(running)) == ("succeeded", "", list(expected.values()))
    for name, member_id in member_ids.items():
        assert members[member_id].peer_urls == (f"https://{expected[name]}:2380",)
    assert not any(host.previous_addresses or host.awaits_peer_url for host in coordinator.records.hosts())
    assert coordinator.records.settings().address == expected["cp-1"]
    assert coordinator.records.require_cluster().cluster.endpoint == f"{expected['cp-1']}:6443"
    for name in NAMES:
        assert coordinator.routes.table.routes[coordinator.publisher.spec(name).node.pod_cidrs[0]] == expected[name]


async def test_member_gets_a_peer_url_only_after_every_host_has_stopped_redirecting_it(running: Running) -> None:
    coordinator, log = running.world.coordinator, running.fakes.etcd.log
    new = await boot_all(running, {"cp-2": 3, "cp-3": 2})
    moved = [
        host_addresses.with_address(coordinator, coordinator.records.require_host(name), new[name]) for name in new
    ]
    host_addresses.move(coordinator, moved, coordinator.records.require_cluster().cluster)

    async def step() -> list[tuple[str, str]]:
        """Take one step once the hosts have converged, and return what cp-1, which has not moved, then redirects."""
        await running.world.until(lambda: not any(not_converged(coordinator, name) for name in CONTROL_PLANES))
        await controller.step(coordinator)
        redirects = desired._peer_redirect(coordinator.publisher.spec("cp-1"))
        return [move for redirect in redirects if isinstance(redirect, PeerRedirect) for move in redirect.moves]

    assert await step() == [("192.0.2.3", "192.0.2.2")]
    assert log == ["https://192.0.2.2:2380 becomes https://192.0.2.3:9"]
    assert [name for name in CONTROL_PLANES if "etcd" in coordinator.publisher.spec(name).restarts] == ["cp-2"]

    await running.world.host_named("cp-1").stop()
    coordinator.publisher.update_host("cp-1", restarts={"kubelet": "now"})  # cp-1 is now behind its spec
    await controller.step(coordinator)
    assert len(log) == 1
    running.world.host_named("cp-1").start()
    assert await step() == []
    await step()
    assert log[1:] == [
        "https://192.0.2.3:2380 becomes https://192.0.2.2:2380",
        "https://192.0.2.3:9 becomes https://192.0.2.3:2380",
    ]


async def test_exchange_is_refused_unless_the_other_host_has_given_up_its_address(running: Running) -> None:
    before = addresses(running)

    async def refused(new: dict[str, str]) -> None:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await running.start("set-address", SetAddressArguments(new))
        assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED

    both = await boot_all(running, {"cp-2": 4, "w-1": 2})
    await follow(running)
    await refused({"w-1": both["w-1"]})
    await boot(running, "cp-2", "192.0.2.4", "192.0.2.2")
    await refused(both)
    await running.world.host_named("cp-2").stop()
    await running.world.until(lambda: running.world.coordinator.sessions.facts_of("cp-2") is None)
    await refused(both)
    assert addresses(running) == before


async def test_hosts_find_a_coordinator_whose_new_address_is_still_another_hosts(running: Running) -> None:
    await running.world.host_named("w-1").stop()
    await boot(running, "cp-1", "192.0.2.4", source="127.0.0.1")
    await follow(running)
    await controller.annotate_nodes(running.world.coordinator, {})
    assert running.fakes.kubernetes.nodes["w-1"]["metadata"]["annotations"][COORDINATOR_ADDRESS] == "192.0.2.4"


async def test_worker_returns_to_an_address_that_it_gave_up(running: Running) -> None:
    await boot(running, "w-1", "192.0.2.4", "192.0.2.44")
    assert (await running.end((await set_address(running, "w-1", "192.0.2.44")).id)).status == "succeeded"
    await boot(running, "w-1", "192.0.2.44")
    await follow(running)
    assert "kubelet" in running.world.coordinator.publisher.spec("w-1").restarts
    await boot(running, "w-1", "192.0.2.4")
    await follow(running)
    assert addresses(running)[3] == "192.0.2.4"


async def test_dual_stack_host_keeps_its_second_address_unless_that_is_the_one_to_change(running: Running) -> None:
    coordinator = running.world.coordinator
    for last, name in enumerate(NAMES, 1):
        host = coordinator.records.require_host(name)
        coordinator.publisher.update_host(name, facts=replace(host.facts, addresses=(host.address, f"fd00::{last}")))
    configure(running, pod_subnets=("10.244.0.0/16", "fd01::/56"), service_subnets=("10.96.0.0/12", "fd02::/108"))
    await boot(running, "w-1", "192.0.2.4", "fd01:0:0:3::1", "fd00::44", "fd00::4", "192.0.2.44")
    for new, second in (("192.0.2.44", "fd00::4"), ("FD00::44", "fd00::44")):
        assert (await running.end((await set_address(running, "w-1", new)).id)).status == "succeeded"
        node = coordinator.publisher.spec("w-1").node
        assert (node.address, node.second_address) == ("192.0.2.44", second)


@pytest.mark.parametrize(
    ("own", "network", "source"),
    [
        pytest.param(("172.20.0.4",), "172.20.0.0/24", "", id="missing link or late lease"),
        pytest.param(("192.0.2.4", "192.0.2.50"), OLD, "192.0.2.50", id="still has its address"),
        pytest.param(("192.0.2.50", "192.0.2.51"), OLD, "", id="two new addresses"),
        pytest.param(("192.0.2.50",), OLD, "192.0.2.77", id="only claimed"),
        pytest.param(("192.0.2.2",), OLD, "", id="another host's"),
        pytest.param(("192.0.2.100",), OLD, "", id="virtual IP"),
        pytest.param(("192.0.2.200",), OLD, "", id="Service address"),
        pytest.param(("198.51.100.4",), NEW, "", id="another network"),
    ],
)
async def test_nothing_is_followed_without_evidence(
    running: Running, own: tuple[str, ...], network: str, source: str
) -> None:
    configure(running, vip=VirtualIP("192.0.2.100"), service_load_balancer=ServiceLoadBalancer(("192.0.2.200",)))
    await boot(running, "w-1", *own, network=network, source=source)
    await follow(running)
    assert addresses(running)[3] == "192.0.2.4"


async def test_each_step_follows_few_hosts_and_refused_ones_do_not_starve_the_rest(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "FOLLOWED_PER_STEP", 1)
    await boot(running, "cp-2", "192.0.2.3")
    await boot(running, "w-1", "192.0.2.50")
    await follow(running)
    assert addresses(running)[3] == "192.0.2.4"
    await controller.step(running.world.coordinator)
    assert addresses(running)[1:] == ["192.0.2.2", "192.0.2.3", "192.0.2.50"]


@pytest.mark.parametrize(("source", "expected"), [("192.0.2.50", "192.0.2.4"), ("127.0.0.1", "192.0.2.50")])
async def test_worker_takes_the_coordinators_address_along_only_if_it_runs_it(
    running: Running, source: str, expected: str
) -> None:
    records = running.world.coordinator.records
    records.put_settings(CoordinatorSettings("192.0.2.4"))
    await boot(running, "w-1", "192.0.2.50", source=source)
    await follow(running)
    assert (addresses(running)[3], records.settings().address) == ("192.0.2.50", expected)


async def test_no_host_enrols_with_an_address_that_etcd_may_still_list(running: Running) -> None:
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("cp-2", previous_addresses=("192.0.2.42",))
    new = replace(coordinator.records.require_host("cp-3"), name="cp-4", address="192.0.2.42")
    with pytest.raises(Refused, match="cp-2"):
        claims.check_addresses(coordinator.records.require_cluster(), new, coordinator.records)


async def test_address_of_a_removed_host_is_free_although_the_bootstrap_listed_it(running: Running) -> None:
    records = running.world.coordinator.records
    record = records.require_cluster()
    record = replace(record, expected=(*record.expected, replace(ENTRIES[3], name="gone", address="192.0.2.42")))
    new = replace(records.require_host("w-1"), name="w-2", address="192.0.2.42")
    claims.check_addresses(record, new, records)
    with pytest.raises(Refused, match="gone"):
        claims.check_addresses(replace(record, bootstrapped=False), new, records)


async def test_subnet_mask_that_disagrees_with_the_control_plane_is_reported(running: Running) -> None:
    for network, is_wrong in ((OLD, False), ("192.0.0.0/16", False), ("192.0.2.4/30", True), (NEW, False)):
        await boot(running, "w-1", "192.0.2.4", network=network)
        assert bool(preflight.subnet_mask(running.world.coordinator, "w-1")) == is_wrong, network


async def test_host_with_on_link_routes_does_not_veto_an_address(running: Running) -> None:
    await boot(running, "cp-3", "192.0.2.3", network="172.17.0.0/16")
    await boot(running, "w-1", "192.0.2.50")
    await follow(running)
    assert addresses(running)[3] == "192.0.2.50"


@pytest.mark.parametrize("mode", ["layer2", "bgp"])
async def test_hosts_move_to_another_rack(running: Running, mode: AddressMode) -> None:
    async def refused(name: str, address: str) -> None:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await set_address(running, name, address)
        assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED

    async def with_both(name: str, old: str, new: str, source: str) -> None:
        await boot(running, name, old, new, also=NEW, source=source)

    coordinator = running.world.coordinator
    configure(running, vip=VirtualIP("192.0.2.100", mode=mode))
    await with_both("w-1", "192.0.2.4", "198.51.100.4", source="192.0.2.4")
    await refused("w-1", "198.51.100.4")  # it may be a network that only this host has
    await with_both("w-1", "192.0.2.4", "198.51.100.4", source="198.51.100.4")
    assert (await set_address(running, "w-1", "198.51.100.4")).id
    await running.world.until(lambda: "198.51.100.4" in coordinator.routes.table.routes.values())

    await boot(running, "cp-3", "198.51.100.3", network=NEW)
    host = coordinator.records.require_host("cp-3")
    moved, cluster = (
        host_addresses.with_address(coordinator, host, "198.51.100.3"),
        coordinator.records.require_cluster().cluster,
    )
    with pytest.raises(Refused) if mode == "layer2" else contextlib.nullcontext():
        host_addresses.check(coordinator, [moved], cluster)
    with pytest.raises(Refused) if mode == "layer2" else contextlib.nullcontext():
        host_addresses.require_vip_nearby(coordinator, host)


async def test_cluster_is_relocated_into_several_racks(running: Running) -> None:
    new = ["198.51.100.1", "198.51.100.66", "198.51.100.131", "198.51.100.196"]
    for rack, (name, address) in enumerate(zip(NAMES, new, strict=True)):
        await boot(running, name, address, network=f"198.51.100.{64 * rack}/26")
    state = await running.end((await running.start("relocate", RelocateArguments(new[0]))).id)
    assert (state.status, state.error, addresses(running)) == ("succeeded", "", new)


async def test_skipped_host_gets_routes_once_it_connects_from_its_old_subnet(running: Running) -> None:
    coordinator = running.world.coordinator
    await running.world.host_named("w-1").stop()
    for last, name in enumerate(CONTROL_PLANES, 1):
        await boot(running, name, f"198.51.100.{last}", network=NEW)
    state = await running.end((await running.start("relocate", RelocateArguments("198.51.100.1", skipped=("w-1",)))).id)
    assert (state.status, state.error) == ("succeeded", "")
    await follow(running)
    assert "192.0.2.4" not in coordinator.routes.table.routes.values()
    running.world.host_named("w-1").start()
    await boot(running, "w-1", "192.0.2.4")
    await follow(running)
    await running.world.until(lambda: "192.0.2.4" in coordinator.routes.table.routes.values())


async def test_restored_member_is_still_recognized_by_its_id_after_two_moves(running: Running) -> None:
    coordinator = running.world.coordinator
    etcd = coordinator.records.require_host("cp-2").etcd
    assert etcd is not None
    coordinator.publisher.update_host("cp-2", etcd=replace(etcd, token="restored-1"))
    for address in ("192.0.2.50", "192.0.2.51"):
        await boot(running, "cp-2", address)
        await follow(running)
    assert addresses(running)[1] == "192.0.2.51"
    origins = desired._etcd_origin(Context(coordinator.publisher.spec("cp-2"), HostFacts()))
    assert [*origins] == [EtcdOrigin("restored-1", "cp-2", "https://192.0.2.2:2380")]


async def test_disconnected_hosts_find_the_coordinators_new_address_on_their_nodes(running: Running) -> None:
    await running.world.host_named("w-1").stop()
    await boot(running, "cp-1", "192.0.2.50", source="127.0.0.1")
    await follow(running)
    await controller.annotate_nodes(running.world.coordinator, {})
    found = {name: node["metadata"].get("annotations", {}) for name, node in running.fakes.kubernetes.nodes.items()}
    told = {name: each[COORDINATOR_ADDRESS] for name, each in found.items() if COORDINATOR_ADDRESS in each}
    assert told == {"w-1": "192.0.2.50"}


async def test_relocation_waits_for_all_hosts_and_a_skipped_one_follows_later(running: Running) -> None:
    coordinator, before = running.world.coordinator, addresses(running)
    await running.world.host_named("cp-3").stop()
    coordinator.publisher.update_cluster(other_vips=(VirtualIP("192.0.2.100"),))  # of an aborted change
    for name, last in (("cp-1", 1), ("cp-2", 2), ("w-1", 4)):
        await boot(running, name, f"198.51.100.{last}", network=NEW)
    await follow(running)
    first = (await running.start("relocate", RelocateArguments("198.51.100.1"))).id
    await running.world.until(lambda: "cp-3" in running.world.server.runner.state(first).phases[0].waiting_for)
    assert addresses(running) == before

    skipping = RelocateArguments("198.51.100.1", skipped=("cp-3",))
    state = await running.end((await running.start("relocate", skipping)).id)
    assert (state.status, state.error) == ("succeeded", "")
    assert addresses(running) == ["198.51.100.1", "198.51.100.2", "192.0.2.3", "198.51.100.4"]
    assert [each.split()[1] for each in running.fakes.etcd.log] == ["becomes"] * 2
    assert sorted(coordinator.routes.table.routes.values()) == ["198.51.100.1", "198.51.100.2", "198.51.100.4"]
    assert [bool(peer.pod_cidrs) for peer in coordinator.publisher.spec("w-1").peers] == [True, True, False]
    assert coordinator.records.require_cluster().cluster.endpoint == "198.51.100.1:6443"
    assert coordinator.publisher.spec("cp-1").vips == ()
    assert (await running.start("relocate", skipping)).id == ""

    running.world.host_named("cp-3").start()
    await boot(running, "cp-3", "198.51.100.3", network=NEW)
    await follow(running)
    assert coordinator.publisher.spec("w-1").peers[2].pod_cidrs
    assert running.fakes.etcd.log[-1] == "https://192.0.2.3:2380 becomes https://198.51.100.3:2380"


async def test_relocation_that_cannot_work_changes_nothing(running: Running) -> None:
    before = addresses(running)
    configure(running, vip=VirtualIP("192.0.2.100"))

    async def refused(**values: Any) -> None:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await running.start("relocate", RelocateArguments("198.51.100.1", **values))
        assert caught.value.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT), values

    await refused(vip="192.0.2.101")  # no host has moved
    for last, name in enumerate(NAMES, 1):
        await boot(running, name, f"198.51.100.{last}", network=NEW)
    await refused()  # the virtual IP is on the old network
    await refused(vip="198.51.100.2")
    await refused(vip="nonsense")
    await refused(vip="198.51.100.100", endpoint="a:b")
    await refused(vip="198.51.100.100", service_addresses=("198.51.100.200",))
    await refused(vip="198.51.100.100", addresses={"w-1": "198.51.100.44"})
    await refused(vip="198.51.100.100", skipped=("w-9",))
    assert addresses(running) == before
    assert (await running.start("relocate", RelocateArguments("198.51.100.1", "198.51.100.100"), dry_run=True)).phases
