"""A worker's spec has none of the settings that only control-plane hosts need."""

import json

from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.ports import node_ports
from kubefort.model.document import encode
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import (
    S3,
    Cluster,
    ComponentSettings,
    EtcdSnapshots,
    HostFile,
    ProvidedCA,
    Role,
    Volume,
)
from kubefort_coordinator.core.desired.render import render
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from msgspec.structs import replace

PRIVATE = ComponentSettings(
    extra_args={"v": "private", "service-node-port-range": "20000-21000"},
    extra_envs={"KEY": "private"},
    extra_volumes=(Volume("private", "/private", "/private"),),
    patch={"private": "private"},
)
KUBELET = ComponentSettings(extra_args={"v": "2"})
CLUSTER = Cluster(
    "v1.36.2",
    components={**dict.fromkeys((*CONTROL_PLANE_COMPONENTS, "haproxy"), PRIVATE), "kubelet": KUBELET},
    etcd_snapshots=EtcdSnapshots(s3=S3("private")),
    external_etcd=("https://private:2379",),
    etcd_cert_sans=("private",),
    certificate_authorities={"kubernetes": ProvidedCA("/private"), "etcd": ProvidedCA("/private", "/private")},
    files=(HostFile("/etc/private", content="private"),),
)


def spec_of(role: Role, cluster: Cluster = CLUSTER) -> NodeSpec:
    host = HostRecord("h", role, "192.0.2.1", Facts(hostname="h", machine_id="h", address="192.0.2.1"), 0, stage="node")
    return render(ClusterRecord(cluster, "cp", vip_keys=(VipKeyReference(1, "private"),)), (host,), host, ())


def test_worker_gets_no_control_plane_settings() -> None:
    assert b"private" not in encode(spec_of("worker"))
    assert spec_of("control-plane").cluster == CLUSTER


def test_no_host_gets_the_addons() -> None:
    cluster = replace(CLUSTER, addons=(Addon("a", ("a.yaml",)),))
    assert spec_of("worker", cluster) == spec_of("worker")
    assert spec_of("control-plane", cluster) == spec_of("control-plane")


def test_every_host_gets_the_kernel_modules_of_the_enforcer() -> None:
    cluster = replace(CLUSTER, addons=(Addon("kube-network-policies"),))
    assert spec_of("worker", cluster).modules == ("nft_queue", "nfnetlink_queue")


def test_worker_keeps_the_settings_that_it_uses() -> None:
    cluster = spec_of("worker").cluster
    assert cluster.component("kubelet") == KUBELET
    assert (node_ports(cluster), cluster.external_cas) == ((20000, 21000), ("kubernetes",))


def test_spec_names_no_unused_setting() -> None:
    spec = json.loads(encode(spec_of("control-plane", Cluster("v1.36.2"))))
    assert {*spec["cluster"]} == {"kubernetesVersion"}
