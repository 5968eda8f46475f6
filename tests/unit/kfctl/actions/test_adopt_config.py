"""What kubeadm keeps in a cluster, as a cluster.yaml."""

from __future__ import annotations

from typing import Any

import pytest
import yaml
from kfctl.actions.adopt_config import cluster_file
from kubefort.config import loader
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.model.cluster import Volume

from tests.support.kfctl.kubeadm import found


def read(**changes: Any) -> ClusterFile:
    file, errors, _ = loader.problems(yaml.safe_dump(cluster_file(found(**changes))), "found")
    assert file is not None, errors
    assert errors == []
    return file


def test_only_what_somebody_has_set_is_taken_along() -> None:
    file = read()
    assert [(host.name, host.role) for host in file.hosts] == [("cp1", "control-plane"), ("a", "worker")]
    assert file.component("kubelet").patch == {"maxPods": 200, "failSwapOn": False}
    assert file.component("kube-proxy").patch == {"mode": "ipvs", "conntrack": {"maxPerCore": 0}}


@pytest.mark.parametrize("flags", [{"v": "2"}, [{"name": "v", "value": "2"}]])
def test_flags_of_either_form_and_volumes_that_are_writable_unless_said(flags: object) -> None:
    volume = {"name": "audit", "hostPath": "/a", "mountPath": "/b", "pathType": "Directory"}
    settings = read(apiServer={"extraArgs": flags, "extraVolumes": [volume]}).component("kube-apiserver")
    assert (settings.extra_args, settings.extra_volumes) == ({"v": "2"}, (Volume("audit", "/a", "/b", False),))


@pytest.mark.parametrize(
    ("said", "endpoint", "balancer"),
    [("", "10.0.0.1:6443", "none"), ("10.0.0.9", "10.0.0.9:6443", "external"), ("api:443", "api:443", "external")],
)
def test_the_endpoint_stays(said: str, endpoint: str, balancer: str) -> None:
    file = read(controlPlaneEndpoint=said)
    assert (file.endpoint, file.load_balancer) == (endpoint, balancer)


def test_an_external_etcd_has_an_external_authority() -> None:
    file = read(etcd={"external": {"endpoints": ["https://10.0.0.21:2379"], "caFile": "/etc/etcd/ca.pem"}})
    assert (file.external_etcd, file.external_cas) == (("https://10.0.0.21:2379",), ("etcd",))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"runtime": "cri-o://1.35"}, "not with containerd"),
        ({"port": 443}, "no API server at its node's address"),
        ({"kubernetesVersion": "v1.36.2"}, "a has v1.35.6, the cluster v1.36.2"),
        ({"etcd": {"local": {"dataDir": "/data"}}}, "/data is used in the place of /var/lib/etcd"),
        ({"scheduler": {"extraArgs": [{"name": "v", "value": "2"}] * 2}}, "a flag twice"),
        ({"apiServer": {"extraEnvs": [{"name": "A"}]}}, "kube-apiserver has extraEnvs"),
    ],
)
def test_what_would_be_lost_is_refused(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(Refused, match=words):
        cluster_file(found(**changes))
