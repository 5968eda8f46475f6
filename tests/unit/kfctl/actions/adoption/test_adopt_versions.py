"""Adoption refuses a cluster that is older than Kubefort supports, and copes with what old versions left behind."""

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from kfctl.actions.adoption import adopt
from kfctl.actions.adoption.adopt_config import KubeadmState, cluster_file, losses
from kfctl.local import coordinator_setup, disks, this_host
from kubefort.errors import Refused
from kubefort.kubeadm.flags import default_flags
from kubefort.model.settings.cluster import Cluster

from tests.support.kfctl.kubeadm import found

OLD, OLDEST = "v1.28.15", "v1.29.0"


def cluster(configured: str = OLDEST, kubelets: tuple[str, str] = (OLDEST, OLDEST)) -> KubeadmState:
    """Return a cluster with these kubelets on the worker `a` and on `cp1`."""
    state = found(kubernetesVersion=configured)
    for node, version in zip(state.nodes, kubelets, strict=True):
        node["status"]["nodeInfo"] = node["status"]["nodeInfo"] | {"kubeletVersion": version}
    return state


def with_pod(state: KubeadmState, name: str, **container: object) -> KubeadmState:
    spec = {"nodeName": "cp1", "containers": [{"name": name, **container}]}
    return replace(state, pods=[{"metadata": {"name": f"{name}-cp1"}, "spec": spec}])


@pytest.mark.parametrize(
    ("state", "named"),
    [
        (cluster(OLD, (OLD, OLD)), ["the", "a", "cp1"]),
        (cluster(OLD), ["the"]),
        (cluster(kubelets=(OLD, OLDEST)), ["a"]),
        (cluster(kubelets=(OLDEST, f"{OLD}+own")), ["cp1"]),
        (with_pod(cluster(), "kube-apiserver", image=f"registry.k8s.io/kube-apiserver:{OLD}"), ["the"]),
    ],
    ids=["all", "control-plane", "worker", "suffix", "half-upgraded"],
)
def test_each_old_part_is_named(state: KubeadmState, named: list[str]) -> None:
    with pytest.raises(Refused) as refused:
        cluster_file(state)
    expected, *parts = refused.value.message.splitlines()
    assert [each.split()[0] for each in parts if OLD in each] == named
    assert ("v1.29" in expected, "kubeadm upgrade" in refused.value.hint) == (True, True)


@pytest.mark.parametrize("dry_run", [True, False])
async def test_an_old_cluster_is_refused_before_anything_changes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, dry_run: bool
) -> None:
    state = cluster("v1.20.3", ("v1.20.3", "v1.20.3"))
    state = replace(state, maps={"kubeadm-config": state.maps["kubeadm-config"]})  # it has kubelet-config-1.20
    monkeypatch.setattr(adopt, "_read_cluster", mock.AsyncMock(return_value=state))
    monkeypatch.setattr(this_host, "require_root", mock.Mock())
    monkeypatch.setattr(disks, "require_data", mock.Mock())
    monkeypatch.setattr(coordinator_setup, "coordinator", setup := mock.AsyncMock())
    options = adopt.AdoptOptions(tmp_path / "config", None, (), ("all",), proceed=True)
    with pytest.raises(Refused) as refused:
        await adopt.adopt(options, 1.0, "text", dry_run=dry_run)
    assert "kubeadm upgrade" in refused.value.hint
    setup.assert_not_called()


def test_the_oldest_version_is_adopted_with_the_former_registry() -> None:
    assert cluster_file(cluster())["kubernetesVersion"] == OLDEST
    assert losses(found(imageRepository="k8s.gcr.io")) == []


def test_an_etcd_manifest_that_kubeadm_never_upgraded_has_no_edits() -> None:
    flags = default_flags("etcd", Cluster(OLDEST), "cp1", "10.0.0.1")
    probe = {"httpGet": {"host": "127.0.0.1", "path": "/health", "port": 2381, "scheme": "HTTP"}}
    state = with_pod(
        cluster(),
        "etcd",
        image="k8s.gcr.io/etcd:3.4.13-0",
        command=["etcd", *(f"--{flag}={value}" for flag, value in flags.items())],
        livenessProbe=probe,
        startupProbe=probe,
        resources={"requests": {"cpu": "100m", "memory": "100Mi", "ephemeral-storage": "100Mi"}},
    )
    assert "patch" not in cluster_file(state).get("components", {}).get("etcd", {})
