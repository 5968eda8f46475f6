"""The hosts check a layer 2 pool before it is recorded."""

from kubefort.model.hosts.status import Check
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import ServicePoolArguments
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.features.service_addresses.pool import SetPool
from msgspec.structs import replace

from tests.support.coordinator.running import Running


async def test_only_a_new_pool_needs_the_consent_of_the_hosts_that_answer(running: Running) -> None:
    def recorded() -> ServiceLoadBalancer | None:
        return coordinator.records.require_cluster().cluster.service_load_balancer

    await running.bootstrap()
    coordinator, worker = running.world.coordinator, running.world.host_named("w-1")
    pool = ServiceLoadBalancer(("192.0.2.200",))
    worker.preflight = (Check("VirtualIP-Subnet", "error", "cp-1 is behind a gateway"),)
    state = await running.end((await running.start("service-pool", ServicePoolArguments(pool))).id)
    assert (state.status, "w-1: [VirtualIP-Subnet]" in state.error, recorded()) == ("failed", True, None)

    await worker.stop()
    done = await SetPool(arguments=ServicePoolArguments(pool)).run(coordinator)
    assert isinstance(done, Done)
    assert ("w-1: [VirtualIP]" in done.warnings, recorded()) == (True, pool)

    worker.start()
    await running.world.until(lambda: coordinator.sessions.session("w-1").connections > 0)
    for wanted in (replace(pool, vrid=53), None):
        assert await SetPool(arguments=ServicePoolArguments(wanted)).run(coordinator) == Done()
        assert recorded() == wanted
