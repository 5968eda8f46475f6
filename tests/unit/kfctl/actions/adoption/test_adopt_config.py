"""Convert the configuration of a kubeadm cluster to cluster.yaml."""

from typing import Any

import pytest
import yaml
from kfctl.actions.adoption.adopt import _settings
from kfctl.actions.adoption.adopt_config import cluster_file
from kubefort.config import loader, validation
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.kubeadm.flags import HOST_ADDRESS
from kubefort.model.settings.cluster import Volume
from kubefort.model.versions import FORMER_ROLE_KEY, ROLE_KEY

from tests.support.kfctl.kubeadm import found
from tests.support.kubeadm.cases import fragment


def read(**changes: Any) -> ClusterFile:
    file, errors, _ = loader.problems(yaml.safe_dump(cluster_file(found(**changes))), "found")
    assert file is not None, errors
    assert errors == []
    return file


def test_only_explicit_settings_are_adopted() -> None:
    file = read()
    assert [(host.name, host.role) for host in file.hosts] == [("cp1", "control-plane"), ("a", "worker")]
    assert file.kubelet == {
        "maxPods": 200,
        "failSwapOn": False,
        "cgroupDriver": "cgroupfs",
        "shutdownGracePeriod": "0s",
        "podPidsLimit": -1,
        "systemReserved": {},
    }
    assert file.kube_proxy == {"mode": "ipvs", "clusterCIDR": "", "conntrack": {"maxPerCore": 0}}


@pytest.mark.parametrize("flags", [{"v": "2"}, [{"name": "v", "value": "2"}]])
def test_both_flag_formats_are_read_and_volumes_default_to_writable(flags: object) -> None:
    volume = {"name": "audit", "hostPath": "/a", "mountPath": "/b", "pathType": "Directory"}
    settings = read(apiServer={"extraArgs": flags, "extraVolumes": [volume]}).component("kube-apiserver")
    assert settings.extra_args == {"v": "2"}
    assert settings.extra_volumes == (Volume("audit", "/a", "/b", False, "Directory"),)


@pytest.mark.parametrize(
    ("configured", "endpoint", "balancer"),
    [("", "10.0.0.1:6443", "none"), ("10.0.0.9", "10.0.0.9:6443", "external"), ("api:443", "api:443", "external")],
)
def test_endpoint_is_preserved(configured: str, endpoint: str, balancer: str) -> None:
    file = read(controlPlaneEndpoint=configured)
    assert (file.endpoint, file.load_balancer) == (endpoint, balancer)


@pytest.mark.parametrize(("key", "workloads"), [("gpu", True), (ROLE_KEY, False), (FORMER_ROLE_KEY, False)])
def test_a_control_plane_without_its_taint_goes_on_running_workloads(key: str, workloads: bool) -> None:
    state = found()
    for node in state.nodes:
        node["spec"] = {"taints": [{"key": key, "effect": "NoSchedule"}]}
    assert cluster_file(state).get("controlPlaneWorkloads", False) == workloads


def test_external_etcd_has_external_ca() -> None:
    file = read(etcd={"external": {"endpoints": ["https://10.0.0.21:2379"], "caFile": "/etc/etcd/ca.pem"}})
    assert (file.external_etcd, file.external_cas) == (("https://10.0.0.21:2379",), ("etcd",))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"runtime": "cri-o://1.35"}, "cri-o.*expected containerd"),
        ({"port": 443}, "no API server at its node's address"),
        ({"kubernetesVersion": "v1.36.2"}, "v1.35.6.*expected v1.36.2"),
        ({"etcd": {"local": {"dataDir": "/data"}}}, "/data.*expected /var/lib/etcd"),
    ],
)
def test_unsupported_configuration_is_rejected(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(Refused, match=words):
        cluster_file(found(**changes))


def test_listen_addresses_become_each_hosts_own() -> None:
    file = read(address="10.30.0.11", **fragment("bind-node-address"))
    assert {name: each.extra_args for name, each in file.components.items()} == {
        "etcd": {"listen-metrics-urls": f"http://{HOST_ADDRESS}:2381"},
        "kube-controller-manager": {"bind-address": HOST_ADDRESS},
        "kube-scheduler": {"bind-address": HOST_ADDRESS},
    }


@pytest.mark.parametrize(
    "subnets",
    [
        fragment("hosts-inside-pod-subnet")["networking"],
        {"serviceSubnet": "192.168.0.0/20"},
        {"podSubnet": "10.96.0.0/16"},
        {"podSubnet": "10.32.0.0/24"},
        {"podSubnet": "10.32.0.0/16,fd00:1::/56"},
        {"serviceSubnet": "172.0.0.0/8"},
    ],
    ids=["hosts-among-pods", "hosts-among-services", "overlap", "small", "families", "large"],
)
def test_subnets_that_a_new_cluster_may_not_have_are_adopted_with_a_warning(subnets: dict[str, str]) -> None:
    networking = found().cluster["networking"] | subnets
    state = found(address="192.168.1.11", **fragment("hosts-inside-pod-subnet") | {"networking": networking})
    text = yaml.safe_dump(cluster_file(state))
    file = _settings(text, None)
    _, errors, warnings = loader.problems(text, "applied later", file.cluster())
    assert (errors, any("Subnets" in each for each in warnings)) == ([], True)
    assert "error" in {each.severity for each in validation.validate(file.cluster(), file.hosts, new=True)}
