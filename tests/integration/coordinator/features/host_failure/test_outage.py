"""The coordinator takes a dead host out of the Services. test_services.py compares its writes with Kubernetes' own."""

import asyncio

import pytest
from kubefort.errors import Unavailable
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.clients.kubernetes.paths import SERVICE_NAME
from kubefort_coordinator.features.host_failure import api_servers, dead_hosts, endpoint_slices, endpoints

from tests.explore import orders, rest, rpc
from tests.explore.objects import pod

CONTROL_PLANES = {"cp1": "192.0.2.1", "cp2": "192.0.2.2", "cp3": "192.0.2.3"}
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
SLICE = {"apiVersion": endpoint_slices.API_VERSION, "kind": "EndpointSlice", "addressType": "IPv4"}


@pytest.fixture
def cluster(simulate):
    """Return a cluster whose host cp1 has just died, with a pod of the Service "web". cp2 has another one."""
    cluster = simulate(3, 0)
    add_web(cluster.api)
    add_api_service(cluster)
    renew_manager_lease(cluster, "2027-01-05T06:00:00.000000Z")
    cluster.power_off("cp1", cleanly=True)
    return cluster


def add_web(api):
    entries = []
    for node in ("cp1", "cp2"):
        metadata = api.add(pod(f"web-{node}", node) | {"status": READY}, pinned=True)["metadata"]
        target = {"name": metadata["name"], "uid": metadata["uid"]}
        entries.append({"nodeName": node, "targetRef": target, "conditions": {"ready": True, "serving": True}})
    labels = {SERVICE_NAME: "web", "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"}
    api.add({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}})
    api.add(SLICE | {"metadata": {"name": "web", "labels": labels}, "endpoints": entries})


def add_api_service(cluster):
    metadata, addresses = {"name": "kubernetes"}, CONTROL_PLANES.values()
    subsets = [{"addresses": [{"ip": address} for address in addresses]}]
    cluster.api.add({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": subsets})
    cluster.api.add(SLICE | {"metadata": metadata, "endpoints": [{"addresses": [address]} for address in addresses]})
    for name in CONTROL_PLANES:
        cluster.etcd.data.keys[lease_key(cluster, name)] = b"", 1


def lease_key(cluster, name):
    return api_servers.lease_key(cluster.coordinator.records.require_cluster().cluster, CONTROL_PLANES[name]).encode()


def renew_manager_lease(cluster, renew_time):
    metadata = {"name": "kube-controller-manager", "namespace": "kube-system"}
    spec = {"holderIdentity": "manager", "renewTime": renew_time}
    cluster.api.add({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec})


def examine(cluster):
    controller = dead_hosts.DeadHosts(cluster.coordinator, cluster.runner)
    cluster.do(controller.examine(cluster.coordinator.records.require_host("cp1")))


def is_pod_ready(cluster):
    return rest.is_ready(cluster.api.get("pods", "web-cp1", "default"))


def serving_nodes(cluster):
    entries = cluster.api.get("endpointslices", "web", "default")["endpoints"]
    return [endpoint["nodeName"] for endpoint in entries if endpoint["conditions"]["serving"]]


def test_a_controller_manager_that_renews_its_lease_is_left_to_write_the_slices(cluster):
    def probe_during_renewal(*order):
        renew_manager_lease(cluster, "2027-01-05T06:00:02.000000Z")
        return orders.probe(*order)

    cluster.host("cp2").answers["probe"] = probe_during_renewal
    examine(cluster)
    assert (is_pod_ready(cluster), serving_nodes(cluster)) == (False, ["cp1", "cp2"])


def test_an_examination_ends_only_after_the_pods_are_marked_even_if_etcd_fails(cluster, monkeypatch):
    def fail(member, method, request):
        raise rpc.failure("etcdserver: no leader")

    async def mark_slowly(*arguments):
        await asyncio.sleep(60)
        return await mark(*arguments)

    mark = endpoints.remove
    monkeypatch.setattr(endpoints, "remove", mark_slowly)
    cluster.etcd.intercept = fail
    with pytest.raises(Unavailable, match="no leader"):
        examine(cluster)
    assert not is_pod_ready(cluster)
    assert ["web-cp1" in event.message for event in cluster.events() if event.reason == "EndpointsRemoved"] == [True]


def test_a_new_leader_takes_a_dead_host_out_of_all_services_unless_a_witness_sees_it(cluster):
    def sees_it(agent, stub, order):
        return stub.ReportProbe(fleet_pb2.ReportProbeRequest(id=order.id, life="alive"))

    def api_servers_with_a_key():
        return [name for name in CONTROL_PLANES if lease_key(cluster, name) in cluster.etcd.data.keys]

    cluster.host("cp3").answers["probe"] = sees_it
    examine(cluster)
    assert (cluster.writes, api_servers_with_a_key()) == ([], ["cp1", "cp2", "cp3"])
    cluster.host("cp3").answers.clear()

    cluster.stop_agent("cp2", "cp3")
    cluster.crash_coordinator()
    cluster.coordinator.sessions.expect_reconnect()  # as a coordinator does when it takes over
    asked, client_for = [], cluster.coordinator.kubernetes
    cluster.coordinator.kubernetes = lambda *hosts: asked.append(hosts) or client_for(*hosts)
    cluster.exact = True
    cluster.start_controller("dead-hosts")
    cluster.wait_until(lambda: asked)
    assert (asked[0], is_pod_ready(cluster)) == (("cp2", "cp3"), True)

    cluster.start_agent("cp2", "cp3")
    cluster.wait(1)
    assert (is_pod_ready(cluster), serving_nodes(cluster)) == (False, ["cp2"])
    survivors = [CONTROL_PLANES["cp2"], CONTROL_PLANES["cp3"]]
    (subset,) = cluster.api.get("endpoints", "kubernetes", "default")["subsets"]
    entries = cluster.api.get("endpointslices", "kubernetes", "default")["endpoints"]
    assert [entry["ip"] for entry in subset["addresses"]] == [entry["addresses"][0] for entry in entries] == survivors
    assert api_servers_with_a_key() == ["cp2", "cp3"]
    assert "leases" not in [write.target.resource for write in cluster.writes]
