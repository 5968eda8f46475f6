"""Count what a change costs in fleets of different sizes."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.network.bgp import Bgp, BgpPeer, peers_of
from kubefort.model.network.routes import RouteTable, decode_update, updated
from kubefort.model.settings.cluster import Cluster, Role
from kubefort.system.retry import within
from kubefort_coordinator.core.api.generations import ObservedGenerations
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import publisher, route_feed
from kubefort_coordinator.core.desired.render import render
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.upgrade.smoke_test_phases import TryArtifacts
from kubefort_coordinator.registry import with_features

from tests.explore.bundles import bundle

CLUSTER = Cluster("v1.36.2", pod_subnets=("10.0.0.0/11",), cert_sans=tuple(f"api{n}.example.org" for n in range(99)))


def host(index: int) -> HostRecord:
    facts = Facts(f"h{index}", f"machine-{index}", f"172.16.{index >> 8}.{index & 255}")
    role: Role = "worker" if index >= 3 else "control-plane"
    return HostRecord(facts.hostname, role, facts.address, facts, index, "node", enrolled=index, joined=True)


@contextlib.contextmanager
def fleet(directory: Path, size: int) -> Iterator[Coordinator]:
    with contextlib.closing(with_features(Coordinator(directory / str(size)))) as coordinator:
        with coordinator.publisher.transaction():
            coordinator.records.put_cluster(ClusterRecord(CLUSTER, "h0", bootstrapped=True))
            for index in range(size):
                coordinator.records.put_host(host(index))
        yield coordinator


@contextlib.contextmanager
def counting(coordinator: Coordinator) -> Iterator[dict[str, int]]:
    counts: dict[str, int] = {}
    store = coordinator.records.store
    with (
        mock.patch.object(publisher, "render", wraps=render) as renders,
        mock.patch.object(store, "put", wraps=store.put) as writes,
        mock.patch.object(store, "get", wraps=store.get) as reads,
        mock.patch.object(store, "items", wraps=store.items) as scans,
    ):
        yield counts
    counts |= {"renders": renders.call_count, "writes": writes.call_count, "reads": reads.call_count}
    counts["bytes"] = sum(len(call.args[2]) for call in writes.call_args_list)
    counts["scans"] = sum(call.args[0] in ("host", "spec") for call in scans.call_args_list)


def test_join_and_removal_of_a_worker_cost_the_same_in_any_fleet(tmp_path: Path) -> None:
    costs = []
    for size in (100, 500):
        with fleet(tmp_path, size) as coordinator, counting(coordinator) as counts:
            with coordinator.publisher.transaction():
                coordinator.records.put_host(msgspec.structs.replace(host(999), stage="enrolled", joined=False))
            coordinator.publisher.advance_stage("h999", "node")
            coordinator.publisher.update_host("h999", joined=True, labels={"zone": "a"})
            coordinator.publisher.update_cluster(revision=5, vip_holder="h1")
            coordinator.publisher.update_host("h999", stage="absent")
            with coordinator.publisher.transaction():
                coordinator.records.delete_host("h999")
        assert len(coordinator.publisher.published) == size
        costs.append(counts)
    assert costs[0] == costs[1]
    assert (costs[0]["renders"], costs[0]["scans"]) == (4 + 3, 0)


def test_change_for_all_hosts_is_rendered_and_stored_once_for_the_workers(tmp_path: Path) -> None:
    with fleet(tmp_path, 500) as coordinator:
        records = coordinator.records
        with counting(coordinator) as counts:
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(CLUSTER, domain="example.org"))
        assert counts["renders"] == len(records.store.items("shared-spec")) == 3 + 1
        assert counts["bytes"] < 500 * 350
        first, last = coordinator.publisher.spec("h3"), coordinator.publisher.spec("h499")
        assert (last.generation, last.cluster.domain, last.node.pod_cidrs) == (2, "example.org", ("10.1.243.0/24",))
        assert first.cluster is last.cluster
        assert Records(records.store).spec("h499") == last


def test_workers_share_a_rendering_only_if_they_have_the_same_bgp_peers(tmp_path: Path) -> None:
    by_label, by_name = BgpPeer("172.16.9.1", 1, host_selector={"rack": "a"}), BgpPeer("172.16.9.2", 2, hosts=("h5",))
    with fleet(tmp_path, 20) as coordinator:
        for name in ("h3", "h4"):
            coordinator.publisher.update_host(name, labels={"rack": "a", "name": name})
        with counting(coordinator) as counts:
            coordinator.publisher.update_cluster(
                cluster=msgspec.structs.replace(CLUSTER, bgp=Bgp(65010, (by_label, by_name)))
            )
        specs = [coordinator.publisher.spec(f"h{index}") for index in range(3, 7)]
        assert [[peer.remote_as for peer in peers_of(each.cluster.bgp, each.node)] for each in specs] == [
            [1],
            [1],
            [2],
            [],
        ]
        assert counts["renders"] == 3 + 3


def test_rollback_leaves_no_trace_in_hosts_specs_or_routes(tmp_path: Path) -> None:
    with fleet(tmp_path, 6) as coordinator:
        records = coordinator.records

        def state() -> object:
            similar = records.similar_hosts("", host(4).address, host(9).facts)
            return records.hosts(), [records.spec(f"h{n}") for n in range(10)], coordinator.routes.table, similar

        def change() -> None:
            with records.transaction():
                with coordinator.publisher.transaction():
                    records.delete_host("h4")
                    records.put_host(host(9))
                    coordinator.publisher.update_cluster(term=3)
                raise Refused("the transaction fails")

        before = state()
        with pytest.raises(Refused):
            change()
        assert state() == before
        coordinator.publisher.update_cluster(term=3)
        assert {coordinator.publisher.spec(each.name).term for each in records.hosts()} == {3}


async def test_burst_of_joins_is_one_small_update_that_all_streams_share(tmp_path: Path) -> None:
    with fleet(tmp_path, 500) as coordinator:
        feed, woken = coordinator.routes, asyncio.Queue[None]()
        held = feed.table
        streams = [feed.subscribe(held, lambda: woken.put_nowait(None)) for _ in range(120)]
        for index in range(500, 600):
            with coordinator.publisher.transaction():
                coordinator.records.put_host(host(index))
            assert not feed.is_behind(streams[0])
        sent = []
        for stream in streams:
            await within(60, woken.get())
            async with feed.update(stream) as data:
                sent.append(data)
            assert not feed.is_behind(stream)
        assert woken.empty()
        assert all(data is sent[0] for data in sent)
        assert len(decode_update(sent[0]).routes) == 100
        assert len(updated(held, decode_update(sent[0])).routes) == 600


async def test_agents_that_do_not_read_delay_whole_tables_only_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(route_feed, "LARGE_BYTES", 0)
    monkeypatch.setattr(route_feed, "IN_FLIGHT_S", 0.5)
    with fleet(tmp_path, 5) as coordinator:
        feed, writing = coordinator.routes, asyncio.Queue[bytes]()

        async def stuck() -> None:
            async with feed.update(feed.subscribe(RouteTable(1, "unknown"), lambda: None)) as data:
                writing.put_nowait(data)
                await asyncio.Event().wait()

        tasks = [asyncio.create_task(stuck()) for _ in range(route_feed.MAX_IN_FLIGHT + 5)]
        await asyncio.sleep(0)
        assert writing.qsize() == route_feed.MAX_IN_FLIGHT
        for _ in tasks:
            assert updated(None, decode_update(await within(60, writing.get()))) == feed.table
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_hosts_share_the_spec_of_a_smoke_test(tmp_path: Path) -> None:
    with fleet(tmp_path, 90) as coordinator:
        coordinator.bundles.add(bundle(tmp_path / "bundle", "v1.36.3"))
        await TryArtifacts(version="v1.36.3").run(coordinator)
        assert coordinator.publisher.spec("h89").smoke_test is not None
        assert len(coordinator.records.store.items("shared-spec")) <= 5


async def test_the_generations_of_many_hosts_take_one_commit(tmp_path: Path) -> None:
    with fleet(tmp_path, 50) as coordinator:
        generations, store, statements = ObservedGenerations(coordinator), coordinator.records.store, list[str]()
        assert isinstance(store, SqliteStore)
        store._database.set_trace_callback(statements.append)
        for each in coordinator.records.hosts():
            generations.record(each.name, NodeStatus(1, True, each.facts))
        await within(20, coordinator.changed.wait(coordinator.changed.count))
        assert {each.observed_generation for each in coordinator.records.hosts()} == {1}
        assert statements.count("COMMIT") == 1
