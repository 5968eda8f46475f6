"""How Service addresses and their key reach a host."""

import grpc
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.v1.fleet_pb2 import FetchSecretRequest
from kubefort_coordinator.core.state.records.documents import ServicesRecord

from tests.support.coordinator.records import node
from tests.support.coordinator.services import POOL, set_pool
from tests.support.coordinator.world import Host, World


def assign(world: World, *addresses: str, term: int = 0) -> None:
    entries = tuple(ServiceAddress(each, "shop/web", ("192.0.2.1",)) for each in addresses)
    with world.coordinator.publisher.transaction():
        world.coordinator.records.put_services(ServicesRecord(entries, term))


def has(host: Host) -> list[str]:
    return [each.address for each in host.specs[-1].service_addresses]


async def connected(world: World) -> Host:
    """Return a worker with a pool. The test assigns the addresses, because the controller finds no API server."""
    host = await node(world)
    set_pool(world.coordinator, POOL)
    host.remembers = True
    if host.task is None:
        host.start()
    await world.until(lambda: bool(host.specs) and host.specs[-1].cluster.service_load_balancer == POOL)
    return host


async def test_worker_gets_the_service_key_only_with_an_address(world: World) -> None:
    host = await connected(world)
    generation = host.specs[-1].generation
    world.coordinator.pki.ensure_vip_key(1)
    for version in (1, 2):
        world.coordinator.pki.ensure_service_key(version)

    async def may_fetch(name: str) -> bool:
        async with host.stub() as stub:
            try:
                return bool((await stub.FetchSecret(FetchSecretRequest(name=name))).content)
            except grpc.aio.AioRpcError:
                return False

    assert not await may_fetch("service-key-1")
    assign(world, "192.0.2.200")
    await world.until(lambda: has(host) == ["192.0.2.200"])
    assert host.specs[-1].generation == generation
    assert [await may_fetch(name) for name in ("service-key-1", "service-key-2", "vip-key-1")] == [True, False, False]


async def test_restored_coordinator_withdraws_nothing_until_it_has_read_the_services(world: World) -> None:
    host = await connected(world)
    assign(world, "192.0.2.200", "192.0.2.201")
    await world.until(lambda: len(has(host)) == 2)
    await host.stop()
    assign(world, "192.0.2.200")  # the backup is older than the second Service
    world.coordinator.publisher.update_cluster(term=1)
    host.start()
    await world.until(lambda: host.specs[-1].term == 1)
    assert has(host) == ["192.0.2.200", "192.0.2.201"]
    assign(world, "192.0.2.202", term=1)
    await world.until(lambda: has(host) == ["192.0.2.202"])
