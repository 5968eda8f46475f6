"""Adoption keeps the kubelets and the add-ons of a kubeadm cluster as they are."""

from dataclasses import replace
from typing import Any

import pytest
import yaml
from kfctl.actions.adoption.adopt_config import KubeadmState, cluster_file, kubeadm_addons
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.kubeadm import adopted, kubelet
from kubefort.model.hosts.status import KubeletFiles
from kubefort.model.settings.cluster import Cluster, HostKubelet

from tests.support.kfctl.kubeadm import found
from tests.support.paths import REPOSITORY

CASES = REPOSITORY / "tests/data/kubeadm"


def read(state: KubeadmState) -> Cluster:
    return loader.parse(yaml.safe_dump(cluster_file(state)).encode(), "found")[0].cluster()


def workload(kind: str, name: str, **labels: str) -> dict[str, Any]:
    return {"kind": kind, "metadata": {"name": name, "labels": labels}}


def test_disabled_addons_stay_disabled() -> None:
    cluster = read(found(**yaml.safe_load((CASES / "addons-disabled.yaml").read_text())))
    assert (cluster.kube_proxy, cluster.dns) == ({"mode": "none"}, "none")


def test_deleted_skipped_and_replaced_addons_stay_disabled() -> None:
    helm = workload("Deployment", "coredns", **{"app.kubernetes.io/managed-by": "Helm"})
    cluster = read(replace(found(), addons=kubeadm_addons([helm, workload("DaemonSet", "cilium")])))
    assert (cluster.kube_proxy, cluster.dns) == ({"mode": "none"}, "none")
    maps = {name: data for name, data in found().maps.items() if name != "kube-proxy"}
    cluster = read(replace(found(), maps=maps, addons=kubeadm_addons([workload("Deployment", "coredns")])))
    assert (cluster.kube_proxy, cluster.dns) == ({"mode": "none"}, "coredns")


def test_kubelet_choices_are_kept_and_no_default_is_added() -> None:
    text = (CASES / "kubelet-choices.yaml").read_text()
    cluster = read(replace(found(), maps={**found().maps, "kubelet-config": {"kubelet": text}}))
    assert yaml.safe_load(text).items() <= kubelet.configuration(cluster, {}).items()
    assert kubelet.keeps_swap(cluster)
    assert (kubelet.shutdown_seconds(cluster), kubelet.reserved(cluster, 2, 2**31)) == (0, {})
    assert not kubelet.gets_serving_certificate(cluster)


def test_host_keeps_its_differences_and_flags() -> None:
    common = adopted.kubelet_fields({"maxPods": 200, "evictionHard": {"a": "1", "b": "2"}, "podPidsLimit": 9})
    files = KubeletFiles(
        "{maxPods: 200, evictionHard: {a: '3', b: '2'}, eventRecordQPS: 0, syncFrequency: 0s}",
        "--node-ip=10.0.0.2 --node-labels=a=b --node-labels c=d --pod-infra-container-image=p --config /a "
        "--fail-swap-on=true --fail-swap-on=false --v=2",
        "--fail-swap-on=false --v=2",
    )
    fields = {"evictionHard": {"a": "3"}, "eventRecordQPS": 0, "podPidsLimit": -1, "failSwapOn": False}
    expected = HostKubelet({**fields, "resolvConf": "/etc/resolv.conf"}, {"node-labels": ("a=b", "c=d")})
    assert adopted.host_kubelet(common, files, "10.0.0.2") == expected


@pytest.mark.parametrize(
    "files",
    [
        KubeletFiles(""),
        KubeletFiles("{a"),
        KubeletFiles("{}", "", "--root-dir /data"),
        KubeletFiles("{}", "--cert-dir=/a"),
        KubeletFiles("{}", "'--provider-id=a b'"),
        KubeletFiles("{}", drop_ins=("[1]",)),
    ],
)
def test_host_that_cannot_be_kept_is_refused(files: KubeletFiles) -> None:
    with pytest.raises(InvalidInput):
        adopted.host_kubelet({}, files, "10.0.0.2")
