"""An upgrade from a laptop with a real coordinator. The hosts are simulated, and the download site is local."""

import hashlib
from pathlib import Path

import pytest
from kfctl.api import credentials
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.releases.bundle import MANIFEST, BundleArtifact, read_manifest
from kubefort_coordinator.core.artifacts.bundles import Bundles
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.templates import NEW, OLD
from tests.support.kfctl import download_site
from tests.support.kfctl.bundles import run_added_bundles
from tests.support.signing import key_pair, sign

IMAGE = "example.org/web:1"


def with_addon(directory: Path) -> Path:
    """Give the bundle a chart and an image of the add-on "web"."""
    digest = hashlib.sha256(b"web").hexdigest()
    chart = BundleArtifact("chart", "web-1.0.0", "web.tgz", digest, 3, addons=("web",))
    image = BundleArtifact("image", "web", "web.tar", digest, 3, ref=IMAGE, addons=("web",))
    manifest = read_manifest(directory)
    for artifact in (chart, image):
        (directory / artifact.file).write_bytes(b"web")
    (directory / MANIFEST).write_bytes(
        document.encode(replace(manifest, artifacts=(*manifest.artifacts, chart, image)))
    )
    return directory


def publish_whole_release(site: download_site.Site) -> None:
    download_site.publish_release(site)
    download_site.publish_runtime(site)
    kubeadm = download_site.KUBEADM
    for name in ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "pause"):
        site.image(name, NEW, name.encode())
        kubeadm += f"echo registry.k8s.io/{name}:{NEW}\n".encode()
    site.publish(f"/release/{NEW}/bin/linux/amd64/kubeadm", kubeadm)


def test_a_downloaded_bundle_gets_the_files_of_the_add_ons(simulate, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    cluster = simulate(1, 1, releases={OLD: "3.6.13"})
    run_added_bundles(cluster)
    context, stored = tmp_path / "config/kubefort/prod.json", cluster.coordinator.bundles
    credentials.save(context, credentials.read(cluster.admin_config))
    assert cluster.kfctl("bundle", "add", with_addon(bundle(tmp_path / OLD, OLD)), config=context).exit_code == 0

    with download_site.serving_site() as site:
        publish_whole_release(site)
        sources = [f"--{name}={site.base}" for name in ("registry", "binaries-url", "github-url", "helm-url")]
        result = cluster.kfctl("upgrade", "apply", NEW, "--yes", *sources, config=context)

    assert result.exit_code == 0, result.stderr
    assert cluster.coordinator.records.require_cluster().cluster.kubernetes_version == NEW
    assert stored.get(NEW).lacks(stored.get(OLD), ["web"]) == []
    assert stored.damage(NEW) is None
    for host in cluster.hosts:
        assert IMAGE in {artifact.ref for artifact in host.spec.artifacts}


def test_a_signed_bundle_is_not_stored_with_files_that_its_signature_does_not_cover(tmp_path: Path) -> None:
    stored = Bundles(tmp_path / "stored")
    stored.add(with_addon(bundle(tmp_path / OLD, OLD)))
    keys = [key_pair(tmp_path / "key")]
    with pytest.raises(Refused):
        stored.add(sign(bundle(tmp_path / NEW, NEW), tmp_path / "key"), keys, addons_from=OLD)
    assert not stored.has(NEW)
