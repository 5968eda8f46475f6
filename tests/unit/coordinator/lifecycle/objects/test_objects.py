"""Test the Kubernetes objects for every supported minor version, and how settings change them."""

import base64
from typing import Any

import pytest
import yaml
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import Cluster, ComponentSettings, Volume
from kubefort.model.versions import NEWEST, OLDEST
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects, cluster_objects

MINORS = range(OLDEST, NEWEST + 2)
IMAGES = tuple(
    Artifact("image", name, "", 0, f"registry.example/k8s/{name}:v1")
    for name in ("kube-apiserver", "kube-proxy", "coredns")
)
NODES = (Node("m1", "10.0.0.1", "control-plane"), Node("m2", "10.0.0.2", "control-plane"))


def objects_by_name(cluster: Cluster, **more: Any) -> dict[tuple[str, str], dict[str, Any]]:
    objects = [*cluster_objects(cluster, IMAGES, NODES, b"PEM", **more), *addon_objects(cluster, IMAGES)]
    return {(o["kind"], o["metadata"]["name"]): o for o in objects}


def a_cluster(minor: int = 36, **more: Any) -> Cluster:
    return Cluster(f"v1.{minor}.0", endpoint="10.0.0.9:6443", **more)


def configuration(cluster: Cluster) -> dict[str, Any]:
    text = objects_by_name(cluster)[("ConfigMap", "kubeadm-config")]["data"]["ClusterConfiguration"]
    return dict(yaml.safe_load(text))


@pytest.mark.parametrize("minor", MINORS)
def test_every_minor_gives_distinct_known_objects(minor: int) -> None:
    cluster = a_cluster(minor)
    objects = [*cluster_objects(cluster, IMAGES, NODES, b"PEM"), *addon_objects(cluster, IMAGES)]
    names = [(o["kind"], o["metadata"].get("namespace", ""), o["metadata"]["name"]) for o in objects]
    assert len(set(names)) == len(names)
    for o in objects:
        assert KNOWN[(o["apiVersion"], o["kind"])].namespaced == ("namespace" in o["metadata"])
        assert o.get("roleRef", {}).get("name", "x")
    again = [*cluster_objects(cluster, IMAGES, NODES, b"PEM"), *addon_objects(cluster, IMAGES)]
    assert again == objects


@pytest.mark.parametrize(("minor", "api"), [(29, "v1beta3"), (30, "v1beta3"), (31, "v1beta4"), (38, "v1beta4")])
def test_kubeadm_config_by_minor_version(minor: int, api: str) -> None:
    assert configuration(a_cluster(minor))["apiVersion"] == f"kubeadm.k8s.io/{api}"


def test_kubeadm_finds_the_objects_that_it_needs() -> None:
    assert objects_by_name(a_cluster()).keys() >= {
        ("ConfigMap", "kubelet-config"),
        ("Role", "kubeadm:kubelet-config"),
        ("ClusterRoleBinding", "kubeadm:cluster-admins"),
    }


def test_extra_arguments_take_the_form_of_the_api_version() -> None:
    settings = ComponentSettings(
        extra_args={"v": "4"}, extra_volumes=(Volume("audit", "/var/log/a", "/var/log/b", read_only=False),)
    )
    components = {"kube-apiserver": settings, "etcd": ComponentSettings(extra_args={"quota-backend-bytes": "1"})}
    new = configuration(a_cluster(36, components=components, cert_sans=("api.example.org",)))
    assert new["apiServer"]["extraArgs"] == [{"name": "v", "value": "4"}]
    assert new["apiServer"]["certSANs"] == ["api.example.org"]
    assert new["apiServer"]["extraVolumes"][0] == {
        "name": "audit",
        "hostPath": "/var/log/a",
        "mountPath": "/var/log/b",
        "readOnly": False,
    }
    assert new["etcd"]["local"]["extraArgs"] == [{"name": "quota-backend-bytes", "value": "1"}]
    old = configuration(a_cluster(29, components=components))
    assert old["apiServer"]["extraArgs"] == {"authorization-mode": "Node,RBAC", "v": "4"}


def test_images_come_from_the_bundle() -> None:
    objects = objects_by_name(a_cluster())
    proxy = objects[("DaemonSet", "kube-proxy")]["spec"]["template"]["spec"]["containers"][0]
    assert proxy["image"] == "registry.example/k8s/kube-proxy:v1"
    assert configuration(a_cluster())["imageRepository"] == "registry.example/k8s"


def test_a_missing_image_or_endpoint_is_named() -> None:
    with pytest.raises(InvalidInput, match="no image coredns"):
        addon_objects(a_cluster(), IMAGES[:2])
    with pytest.raises(InvalidInput, match="no endpoint"):
        cluster_objects(Cluster("v1.36.2"), IMAGES, NODES, b"PEM")


def test_dual_stack() -> None:
    cluster = a_cluster(
        pod_subnets=("fd00:1::/56", "10.244.0.0/16"),
        service_subnets=("fd00:2::/112", "10.96.0.0/16"),
        domain="k.example",
    )
    objects = objects_by_name(cluster)
    proxy = yaml.safe_load(objects[("ConfigMap", "kube-proxy")]["data"]["config.conf"])
    assert (proxy["bindAddress"], proxy["clusterCIDR"]) == ("::", "fd00:1::/56,10.244.0.0/16")
    assert objects[("Service", "kube-dns")]["spec"]["clusterIP"] == "fd00:2::a"
    kubelet = yaml.safe_load(objects[("ConfigMap", "kubelet-config")]["data"]["kubelet"])
    assert (kubelet["clusterDNS"], kubelet["clusterDomain"]) == (["fd00:2::a"], "k.example")
    assert "kubernetes k.example in-addr.arpa" in objects[("ConfigMap", "coredns")]["data"]["Corefile"]


def test_kubelet_config_allows_cgroup_v1() -> None:
    def kubelet(minor: int, version: int) -> dict[str, Any]:
        objects = objects_by_name(a_cluster(minor), cgroup_driver="cgroupfs", cgroup_version=version)
        return dict(yaml.safe_load(objects[("ConfigMap", "kubelet-config")]["data"]["kubelet"]))

    assert kubelet(36, 1)["failCgroupV1"] is False
    assert kubelet(36, 1)["cgroupDriver"] == "cgroupfs"
    assert "failCgroupV1" not in kubelet(36, 2)
    assert "failCgroupV1" not in kubelet(30, 1)


def test_settings_are_applied_to_kube_proxy_config() -> None:
    patch: dict[str, object] = {"mode": "nftables", "conntrack": {"min": None, "maxPerCore": 1000}}
    objects = objects_by_name(a_cluster(kube_proxy=patch))
    proxy = yaml.safe_load(objects[("ConfigMap", "kube-proxy")]["data"]["config.conf"])
    assert proxy["mode"] == "nftables"
    assert proxy["conntrack"] == {"maxPerCore": 1000}
    default = objects_by_name(a_cluster())
    assert "conntrack" not in yaml.safe_load(default[("ConfigMap", "kube-proxy")]["data"]["config.conf"])
    assert objects[("DaemonSet", "kube-proxy")]["spec"] != default[("DaemonSet", "kube-proxy")]["spec"]


def test_disabled_addons_have_no_objects() -> None:
    objects = objects_by_name(a_cluster(kube_proxy={"mode": "none"}, dns="none"))
    assert not {name for _, name in objects} & {"kube-proxy", "coredns", "kube-dns"}
    config = yaml.safe_load(objects[("ConfigMap", "kubeadm-config")]["data"]["ClusterConfiguration"])
    assert config["proxy"] == config["dns"] == {"disabled": True}


def test_nodes_that_join_with_kubeadm_get_the_kubelet_settings() -> None:
    objects = objects_by_name(a_cluster(kubelet={"registryPullQPS": 0, "clusterDNS": ["10.96.0.53"]}))
    config = yaml.safe_load(objects[("ConfigMap", "kubelet-config")]["data"]["kubelet"])
    assert (config["registryPullQPS"], config["serverTLSBootstrap"]) == (0, True)
    assert objects[("Service", "kube-dns")]["spec"]["clusterIP"] == "10.96.0.53"


def test_cluster_info_contains_endpoint_and_ca() -> None:
    text = objects_by_name(a_cluster())[("ConfigMap", "cluster-info")]["data"]["kubeconfig"]
    cluster = yaml.safe_load(text)["clusters"][0]["cluster"]
    assert cluster["server"] == "https://10.0.0.9:6443"
    assert base64.b64decode(cluster["certificate-authority-data"]) == b"PEM"
