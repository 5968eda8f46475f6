"""A cluster over three subnets without a virtual IP."""

from kubefort.kubeadm.certificates import certificate
from kubefort.model.settings.cluster import ComponentSettings

from tests.explore.templates import bootstrap_arguments, entries

RACKS = {"cp1": 1, "cp2": 2, "cp3": 3, "w1": 1, "w2": 2}
CONTROL_PLANES = ("cp1", "cp2", "cp3")


def test_with_local_load_balancers_no_node_depends_on_the_first_rack(simulate):
    cluster, hosts = simulate(0, 0), entries(3, 2)
    addresses = {name: f"10.0.{rack}.{number}" for number, (name, rack) in enumerate(RACKS.items(), 1)}
    components = {"haproxy": ComponentSettings(run_mode="systemd")}
    cluster.start("bootstrap", bootstrap_arguments(hosts, vip=None, load_balancer="local", components=components))
    for host in hosts:
        networks = (f"10.0.{RACKS[host.name]}.0/24",)
        cluster.join(host.name, host.role, address=addresses[host.name], other_facts={"networks": networks})
    state = cluster.finish()
    assert (state.status, state.error) == ("succeeded", "")

    cluster.wait_until(lambda: {*cluster.coordinator.routes.table.routes.values()} == {*addresses.values()}, within=60)
    for name in ("w1", "w2"):
        assert cluster.host(name).spec.balancer.servers == tuple(addresses[each] for each in CONTROL_PLANES)
    for name in CONTROL_PLANES:
        spec = cluster.host(name).spec
        assert "127.0.0.1" in certificate("apiserver", spec.cluster, spec.node).ip_addresses
    proxy = cluster.api.get("configmaps", "kube-proxy", "kube-system")
    assert "https://127.0.0.1:6443" in proxy["data"]["kubeconfig.conf"]
