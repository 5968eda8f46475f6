"""The real requests to a download site."""

import os
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from kubefort.errors import Unavailable
from kubefort.model.releases.bundle import BundleArtifact, read_manifest
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.patches import PatchSettings
from kubefort_coordinator.features.patches import download
from kubefort_coordinator.lifecycle.hosts import outside
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.kfctl.download_site import publish_release, serving_site


@pytest.fixture
def coordinator():
    """Return a coordinator whose cluster has no proxy."""
    coordinator = MagicMock()
    coordinator.records.require_cluster().cluster = Cluster("v1.36.1")
    return coordinator


@pytest.fixture
def site():
    with serving_site() as served:
        yield served


async def test_a_lookup_reads_no_more_than_its_limit(coordinator, site):
    site.files["/page"] = b"v1.36.2" + b" " * 100_000
    assert await outside.get(coordinator, f"{site.base}/page", 7) == b"v1.36.2"


@pytest.mark.parametrize("path", ["/S3CRET-missing", "/S3CRET-cut"])
async def test_a_missing_or_incomplete_response_is_an_error_without_the_url(coordinator, site, path):
    site.files["/S3CRET-cut"] = b"v1.36.12"
    site.broken.append("/S3CRET-cut")
    with pytest.raises(Unavailable) as raised:
        await outside.get(coordinator, f"{site.base}{path}", 64)
    assert "S3CRET" not in str(raised.value)


async def test_kfctl_downloads_only_the_release_itself(site, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    publish_release(site)
    sites = PatchSettings(binaries_url=site.base, registry=site.base, github_url=site.base)
    await download.create("v1.36.2", tmp_path / "new", sites, "amd64", {})
    manifest = read_manifest(tmp_path / "new")
    assert manifest.kubernetes_version == "v1.36.2"
    assert {artifact.kind for artifact in manifest.artifacts} == {"binary", "image"}

    with pytest.raises(Unavailable, match="HTTP 404"):
        await download.create("v1.36.3", tmp_path / "missing", sites, "amd64", {})


@pytest.mark.parametrize(("published_etcd", "etcd"), [("3.6.18", "3.6.18"), ("3.7.5", "3.6.15")])
def test_a_patch_keeps_the_runtime_added_images_and_the_minor_version_of_etcd(tmp_path, published_etcd, etcd):
    running = read_manifest(bundle(tmp_path / "running", "v1.36.1", containerd="2.0.15"))
    own_image = BundleArtifact("image", "shop", "images/shop.tar", "0" * 64, 1, ref="example.org/shop:1")
    running = replace(running, artifacts=(*running.artifacts, own_image))
    with_etcd = read_manifest(bundle(tmp_path / "etcd", "v1.35.9", etcd="3.6.15"))
    downloaded = read_manifest(bundle(tmp_path / "new", "v1.36.2", etcd=published_etcd))

    manifest, kept = download.combine(downloaded, running, with_etcd)
    assert (manifest.kubernetes_version, manifest.etcd_version) == ("v1.36.2", etcd)
    sources = {(artifact.kind, artifact.name): kept.get(artifact, "download") for artifact in manifest.artifacts}
    assert len(sources) == len(manifest.artifacts) == len(running.artifacts)
    assert sources["binary", "kubelet"] == sources["image", "kube-apiserver"] == "download"
    assert sources["image", "shop"] == sources["runtime", "runc"] == "v1.36.1"
    assert sources["image", "etcd"] == sources["binary", "etcdutl"] == ("download" if etcd == "3.6.18" else "v1.35.9")
