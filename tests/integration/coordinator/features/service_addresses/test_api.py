"""How Service addresses and their key reach a host. The tests assign the addresses in place of the controller."""

import pytest
from kubefort.errors import Refused
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort_coordinator.core.state.records.documents import ServicesRecord

from tests.support.coordinator.services import POOL, set_pool


@pytest.fixture
def worker(cluster):
    set_pool(cluster.coordinator, POOL)
    cluster.wait()
    return cluster.host("w1")


def assign(cluster, *addresses, term=0):
    entries = tuple(ServiceAddress(address, "shop/web", (cluster.host("w1").address,)) for address in addresses)
    with cluster.coordinator.publisher.transaction():
        cluster.coordinator.records.put_services(ServicesRecord(entries, term))
    cluster.wait()


def addresses_of(host):
    return [entry.address for entry in host.spec.service_addresses]


def test_worker_gets_the_service_key_only_with_an_address(cluster, worker):
    def may_fetch(name):
        try:
            return bool(cluster.call("FetchSecret", worker, name=name).content)
        except Refused:
            return False

    generation = worker.spec.generation
    cluster.coordinator.pki.ensure_vip_key(1)
    for version in (1, 2):
        cluster.coordinator.pki.ensure_service_key(version)
    assert not may_fetch("service-key-1")
    assign(cluster, "192.0.2.200")
    assert (addresses_of(worker), worker.spec.generation) == (["192.0.2.200"], generation)
    assert [may_fetch(name) for name in ("service-key-1", "service-key-2", "vip-key-1")] == [True, False, False]


def test_restored_coordinator_withdraws_nothing_until_it_has_read_the_services(cluster, worker):
    assign(cluster, "192.0.2.200", "192.0.2.201")
    cluster.stop_agent("w1")
    assign(cluster, "192.0.2.200")  # the backup is older than the second Service
    cluster.coordinator.publisher.update_cluster(term=1)
    cluster.start_agent("w1")
    assert (worker.spec.term, addresses_of(worker)) == (1, ["192.0.2.200", "192.0.2.201"])
    assign(cluster, "192.0.2.202", term=1)
    assert addresses_of(worker) == ["192.0.2.202"]
