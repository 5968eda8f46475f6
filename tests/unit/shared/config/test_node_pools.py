"""Validation of `nodePools`, and what a pool gives to its hosts."""

from typing import Any

import msgspec
import pytest
from kubefort.config import flag_probe
from kubefort.config.flag_check import name_problems
from kubefort.config.validation import validate
from kubefort.kubeadm.node_pools import POOL_LABEL, node_taints, registration_labels, with_pool
from kubefort.model.settings.cluster import Cluster, HostEntry, HostFile, NodePool, Taint
from kubefort.model.settings.host_files import files_for
from kubefort.model.settings.removed_flags import REMOVED_FLAGS, in_version, unknown

VERSION = "v1.36.2"
FILE = {"path": "/etc/a", "content": ""}


def cluster_with(pool: dict[str, Any], **settings: Any) -> Cluster:
    return msgspec.convert({"kubernetesVersion": VERSION, "nodePools": [{"name": "gpu", **pool}], **settings}, Cluster)


def error_paths(cluster: Cluster, *hosts: HostEntry) -> list[str]:
    problems = validate(cluster, (HostEntry("cp", "control-plane"), *hosts))
    return [problem.path for problem in problems if problem.severity == "error"]


@pytest.mark.parametrize(
    ("pool", "path"),
    [
        ({"name": "GPU"}, "name"),
        ({"labels": {"a b": ""}}, "labels"),
        ({"labels": {POOL_LABEL: "other"}}, "labels"),
        ({"kubelet": {"maxPods": "many"}}, "kubelet.maxPods"),
        ({"kubeletExtraArgs": {"--v": "2"}}, "kubeletExtraArgs"),
        ({"kubeletExtraArgs": {"image-gc-high-threshold": "many"}}, "kubeletExtraArgs.image-gc-high-threshold"),
        ({"kubeletExtraArgs": {"hostname-override": "a"}}, "kubeletExtraArgs.hostname-override"),
        ({"kubeletExtraArgs": {"root-dir": "/data"}}, "kubeletExtraArgs.root-dir"),
        ({"files": [{**FILE, "path": "/etc/kubernetes/pki/ca.key"}]}, "files[0].path"),
        ({"files": [{**FILE, "path": "/etc/a/b"}]}, "files[0].path"),
        ({"files": [{**FILE, "components": ["etcd"]}]}, "files[0].components"),
    ],
)
def test_invalid_setting_is_reported_once_at_its_pool(pool: dict[str, Any], path: str) -> None:
    cluster = cluster_with(pool, files=[FILE])
    member = HostEntry("w", "worker", kubelet={"podPidsLimit": 5000}, pool=cluster.node_pools[0].name)
    assert error_paths(cluster, member) == [f"nodePools[0].{path}"]


def test_pool_must_be_unique_known_and_for_workers() -> None:
    assert error_paths(Cluster(VERSION, node_pools=(NodePool("a"), NodePool("a")))) == ["nodePools[1].name"]
    assert error_paths(cluster_with({}), HostEntry("w", "worker", pool="cpu")) == ["hosts[1].pool"]
    assert error_paths(cluster_with({}), HostEntry("cp2", "control-plane", pool="gpu")) == ["hosts[1].pool"]


@pytest.mark.parametrize(("key", "path"), [("rack", "nodePools[0].labels"), (POOL_LABEL, "bgp.peers")])
def test_bgp_peer_cannot_select_a_label_of_a_pool(key: str, path: str) -> None:
    bgp = {"localAS": 65010, "peers": [{"address": "192.0.2.1", "as": 65001, "hostSelector": {key: "a"}}]}
    assert error_paths(cluster_with({"labels": {"rack": "a"}}, bgp=bgp)) == [path]


def test_cis_profile_names_the_pool_that_breaks_it() -> None:
    cluster = cluster_with({"kubelet": {"readOnlyPort": 10255}}, profile="cis")
    assert "nodePools[0].kubelet.readOnlyPort" in [problem.path for problem in validate(cluster)]


async def test_unknown_flag_of_a_pool_is_reported() -> None:
    problems = await name_problems(cluster_with({"kubeletExtraArgs": {"max-pod": "1"}}), lambda _: None, strict=True)
    assert [problem.path for problem in problems] == ["nodePools[0].kubeletExtraArgs.max-pod"]


def test_upgrade_tries_names_and_omits_what_a_version_has_removed_from_a_pool() -> None:
    flag = min(REMOVED_FLAGS["kubelet"], key=REMOVED_FLAGS["kubelet"].__getitem__)
    cluster = cluster_with({"kubeletExtraArgs": {flag: "x", "v": "2"}, "kubelet": {"featureGates": {"Old": True}}})
    assert any("Old" in "".join(probe.gates) for probe in flag_probe.probes(cluster, lambda _: b""))
    assert len(unknown(cluster, VERSION, {"Old": 36})) == 2
    (pool,) = in_version(cluster, gates={"Old": 36}).node_pools
    assert (pool.kubelet_extra_args, pool.kubelet) == ({"v": "2"}, {"featureGates": {}})


def test_file_of_a_pool_replaces_the_clusters_and_reaches_its_workers() -> None:
    cluster = Cluster(VERSION, files=(HostFile("/etc/a", content="cluster"), HostFile("/etc/b", content="private")))
    pool = NodePool("gpu", files=(HostFile("/etc/a", content="pool"),))
    assert [file.content for file in files_for(with_pool(cluster, pool), "worker")] == ["pool"]


def test_taint_of_a_host_replaces_that_of_its_pool() -> None:
    pool = NodePool("gpu", taints=(Taint("a", "NoSchedule", "pool"), Taint("b", "NoSchedule", "pool")))
    assert [taint.value for taint in node_taints(pool, (Taint("a", "NoSchedule", "host"),))] == ["host", "pool"]


def test_kubelet_registers_only_with_labels_that_it_may_set() -> None:
    labels = {"card": "a", "node-role.kubernetes.io/gpu": "", "k8s.io/a": "", "notk8s.io/a": ""}
    registered = registration_labels(NodePool("gpu", labels), {"card": "own", "other": ""})
    assert registered == {"card": "own", "notk8s.io/a": "", POOL_LABEL: "gpu"}
