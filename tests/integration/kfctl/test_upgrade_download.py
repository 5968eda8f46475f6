"""An upgrade from a laptop with a real coordinator. The hosts are simulated, and the download site is local."""

import asyncio
import hashlib
import subprocess
import sys
from pathlib import Path

import pytest
from kfctl.api import credentials
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.releases.bundle import MANIFEST, BundleArtifact, read_manifest
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.core.artifacts.bundles import Bundles
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.upgrade import NEW, OLD, cluster, with_both_bundles
from tests.support.coordinator.world import LONG
from tests.support.kfctl import download_site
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


async def test_a_downloaded_bundle_gets_the_files_of_the_add_ons(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    async with with_both_bundles(tmp_path, monkeypatch) as running:
        world = running.world
        stored = world.coordinator.bundles
        await bundle_admission.add(world.coordinator, with_addon(tmp_path / OLD))
        await cluster(running)
        assert stored.discard([NEW]) == [NEW]
        credentials.save(
            tmp_path / "config/kubefort/prod.json", credentials.admitted(world.fleet_address, world.operator)
        )

        with download_site.serving_site() as site:
            publish_whole_release(site)
            sources = [f"--{name}={site.base}" for name in ("registry", "binaries-url", "github-url", "helm-url")]
            line = ["--context=prod", "upgrade", "apply", NEW, "--yes", "--min-healthy-time=1s", *sources]
            kfctl = [sys.executable, "-c", "from kfctl.main import main; main()", *line]
            result = await asyncio.to_thread(subprocess.run, kfctl, capture_output=True, text=True, timeout=LONG)

        assert result.returncode == 0, result.stderr
        assert world.coordinator.records.require_cluster().cluster.kubernetes_version == NEW
        assert stored.get(NEW).lacks(stored.get(OLD), ["web"]) == []
        assert stored.damage(NEW) is None
        await world.delivered()
        for host in world.hosts:
            assert IMAGE in {artifact.ref for artifact in host.specs[-1].artifacts}


def test_a_signed_bundle_is_not_stored_with_files_that_its_signature_does_not_cover(tmp_path: Path) -> None:
    stored = Bundles(tmp_path / "stored")
    stored.add(with_addon(bundle(tmp_path / OLD, OLD)))
    keys = [key_pair(tmp_path / "key")]
    with pytest.raises(Refused):
        stored.add(sign(bundle(tmp_path / NEW, NEW), tmp_path / "key"), keys, addons_from=OLD)
    assert not stored.has(NEW)
