"""The rules that keep a bundle although no record names it, and those for a host that is being changed."""

import pytest
from kubefort.model.hosts.status import Facts
from kubefort.model.releases.bundle import BundleArtifact, Manifest
from kubefort.model.releases.runtimes import BINARIES
from kubefort.model.settings.addons import HELM, Addon
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.state.records.documents import (
    Attempt,
    ClusterRecord,
    HostRecord,
    NodeUpgradeState,
    UpgradeRecord,
)
from kubefort_coordinator.lifecycle.bundle_retention.rules import BundleUsers, kept
from msgspec.structs import replace

RUNNING = "v1.35.10"
RECORD = ClusterRecord(Cluster(RUNNING), "cp-1")


def manifest(version: str, etcd: str = "3.6.10", containerd: str | None = "2.1.4", *, helm: bool = False) -> Manifest:
    artifacts = []
    if containerd:
        artifacts += [
            BundleArtifact("runtime", name, name, "", 1, version=containerd) for name in BINARIES["containerd"]
        ]
    if helm:
        artifacts.append(BundleArtifact("binary", HELM, HELM, "", 1))
    return Manifest(version, etcd, tuple(artifacts))


def stored(*manifests: Manifest) -> dict[str, Manifest]:
    return {manifest.kubernetes_version: manifest for manifest in manifests}


@pytest.mark.parametrize(
    ("other", "is_kept"),
    [
        (manifest("v1.35.9"), False),
        (manifest("v1.35.9", etcd="3.6.9", containerd="2.1.3"), False),
        (manifest("v1.35.9", containerd=None), False),
        (manifest("v1.35.11"), True),
        (manifest("v1.36.0-rc.1"), True),
        (manifest("v1.35.9", etcd="3.6.11"), True),
        (manifest("v1.35.9", containerd="2.1.10"), True),
    ],
)
def test_a_bundle_with_anything_newer_is_kept(other: Manifest, is_kept: bool) -> None:
    reasons = kept(BundleUsers(RECORD), stored(manifest(RUNNING), other))
    assert reasons.get(other.kubernetes_version) == (["newer"] if is_kept else None)


def test_a_component_that_an_override_has_passed_is_not_newer() -> None:
    record = replace(RECORD, overrides={"etcd": "v1.35.2"})
    bundles = stored(manifest(RUNNING), manifest("v1.35.1", etcd="3.6.11"), manifest("v1.35.2", etcd="3.7.0"))
    assert kept(BundleUsers(record), bundles) == {RUNNING: ["running"], "v1.35.2": ["component"]}


def test_the_override_of_one_component_hides_no_newer_version_of_another() -> None:
    with_new_containerd = manifest("v1.35.2", etcd="3.7.0", containerd="2.2.0")
    with_intermediate_etcd = manifest("v1.35.1", etcd="3.6.11")
    record = replace(RECORD, overrides={"containerd": "v1.35.2"})
    bundles = stored(manifest(RUNNING), with_new_containerd, with_intermediate_etcd)
    assert kept(BundleUsers(record), bundles).get("v1.35.1") == ["newer"]

    record = replace(RECORD, overrides={"etcd": "v1.35.2"})
    bundles = stored(manifest(RUNNING), with_new_containerd, manifest("v1.35.1", containerd="2.1.5"))
    assert kept(BundleUsers(record), bundles).get("v1.35.1") == ["newer"]


def test_a_bundle_with_only_a_newer_runc_is_kept() -> None:
    def with_runc(version: str, runc: str) -> Manifest:
        base = manifest(version)
        return replace(
            base, artifacts=(*base.artifacts, BundleArtifact("runtime", "runc", "runc", "", 1, version=runc))
        )

    bundles = stored(with_runc(RUNNING, "1.3.2"), with_runc("v1.35.9", "1.3.3"), with_runc("v1.35.8", "1.3.2"))
    assert kept(BundleUsers(RECORD), bundles) == {RUNNING: ["running"], "v1.35.9": ["newer"]}


def test_a_cluster_without_a_bundled_containerd_keeps_no_bundle_for_one() -> None:
    assert set(kept(BundleUsers(RECORD), stored(manifest(RUNNING, containerd=None), manifest("v1.35.9")))) == {RUNNING}


def test_addons_keep_the_newest_helm_if_the_running_bundle_has_none() -> None:
    with_addon = replace(RECORD, cluster=Cluster(RUNNING, addons=(Addon("web"),)))
    earlier = (manifest("v1.35.8", helm=True), manifest("v1.35.9", helm=True))
    assert set(kept(BundleUsers(with_addon), stored(manifest(RUNNING), *earlier))) == {RUNNING, "v1.35.9"}
    assert set(kept(BundleUsers(with_addon), stored(manifest(RUNNING, helm=True), *earlier))) == {RUNNING}
    assert set(kept(BundleUsers(RECORD), stored(manifest(RUNNING), *earlier))) == {RUNNING}


def test_a_host_keeps_what_it_runs_has_staged_and_may_be_reverted_to() -> None:
    host = HostRecord(
        "w-1",
        "worker",
        "192.0.2.1",
        Facts("", "", ""),
        pod_index=1,
        version="v1.35.1",
        node_upgrade=NodeUpgradeState("v1.35.2"),
        overrides={"kubelet": "v1.35.4"},
        attempt=Attempt("kubelet", {"overrides": {"kubelet": "v1.35.3"}}),
    )
    record = replace(RECORD, upgrade=UpgradeRecord("v1.35.9", RUNNING, control_planes=()))
    assert kept(BundleUsers(record, [host]), stored(manifest(RUNNING))) == {
        RUNNING: ["running", "upgrade"],
        "v1.35.9": ["rollback"],
        "v1.35.1": ["host"],
        "v1.35.2": ["upgrade"],
        "v1.35.3": ["component"],
        "v1.35.4": ["component"],
    }
