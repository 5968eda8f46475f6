"""The hosts check a layer 2 pool before it is recorded."""

from kubefort.model.hosts.status import Check
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import ServicePoolArguments
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.features.service_addresses.pool import SetPool
from msgspec.structs import replace


def test_only_a_new_pool_needs_the_consent_of_the_hosts_that_answer(cluster):
    def recorded():
        return cluster.coordinator.records.require_cluster().cluster.service_load_balancer

    def set_pool(wanted):
        return cluster.do(SetPool(arguments=ServicePoolArguments(wanted)).run(cluster.coordinator))

    pool = ServiceLoadBalancer(("192.0.2.200",))
    cluster.host("w1").preflight = (Check("VirtualIP-Subnet", "error", "cp1 is behind a gateway"),)
    state = cluster.run("service-pool", ServicePoolArguments(pool))
    assert (state.status, "w1: [VirtualIP-Subnet]" in state.error, recorded()) == ("failed", True, None)

    cluster.stop_agent("w1")
    done = set_pool(pool)
    assert isinstance(done, Done)
    assert ("w1: [VirtualIP]" in done.warnings, recorded()) == (True, pool)

    cluster.start_agent("w1")
    for wanted in (replace(pool, vrid=53), None):
        assert (set_pool(wanted), recorded()) == (Done(), wanted)
