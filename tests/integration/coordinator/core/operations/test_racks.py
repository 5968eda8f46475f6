"""A cluster over three subnets without a virtual IP, with simulated hosts."""

from kubefort.kubeadm.certificates import certificate
from kubefort.model.settings.cluster import ComponentSettings, HostEntry

from tests.support.coordinator.running import CONTROL_PLANES, Running, arguments

RACKS = {"cp-1": 1, "cp-2": 2, "cp-3": 3, "w-1": 1, "w-2": 2}


async def test_with_local_load_balancers_no_node_depends_on_the_first_rack(running: Running) -> None:
    coordinator = running.world.coordinator
    addresses = {name: f"10.0.{rack}.{number}" for number, (name, rack) in enumerate(RACKS.items(), 1)}
    entries = tuple(HostEntry(name, "control-plane" if name in CONTROL_PLANES else "worker") for name in RACKS)
    components = {"haproxy": ComponentSettings(run_mode="systemd")}
    state = await running.start("bootstrap", arguments(entries, load_balancer="local", components=components))
    for each in entries:
        networks = (f"10.0.{RACKS[each.name]}.0/24",)
        await running.join(each.name, each.role, address=addresses[each.name], networks=networks)
    state = await running.end(state.id)
    assert (state.status, state.error) == ("succeeded", "")

    await running.world.until(lambda: {*coordinator.routes.table.routes.values()} == {*addresses.values()})
    for name in ("w-1", "w-2"):
        balancer = coordinator.publisher.spec(name).balancer
        assert balancer is not None
        assert balancer.servers == tuple(addresses[each] for each in CONTROL_PLANES)
    for spec in map(coordinator.publisher.spec, CONTROL_PLANES):
        served = certificate("apiserver", spec.cluster, spec.node)
        assert served is not None
        assert "127.0.0.1" in served.ip_addresses
    proxy = [each for each in running.fakes.kubernetes.objects if "kubeconfig.conf" in each.get("data", {})][-1]
    assert "https://127.0.0.1:6443" in proxy["data"]["kubeconfig.conf"]
