"""Test that bundles are verified and stored atomically."""

import errno
import hashlib
import json
import os
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.registry import with_features


def bundle(directory: Path, content: bytes = b"kubelet", file: str = "bin/kubelet", version: str = "v1.36.2") -> Path:
    path = directory / "bin/kubelet"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    digest = hashlib.sha256(content).hexdigest()
    line = {"kind": "binary", "name": "kubelet", "file": file, "sha256": digest, "size": len(content)}
    manifest = {"kubernetesVersion": version, "etcdVersion": "3.6.13", "artifacts": [line]}
    (directory / "manifest.json").write_text(json.dumps(manifest))
    return directory


@pytest.fixture
def bundles(tmp_path: Path) -> Bundles:
    return Bundles(tmp_path / "kept")


def test_a_bundle_is_found_by_version_and_checksum(bundles: Bundles, tmp_path: Path) -> None:
    (tmp_path / "kept/lost+found").mkdir(parents=True)  # a dedicated file system
    (tmp_path / "kept/v1.34.1").mkdir()  # a partly deleted bundle
    manifest = bundles.add(bundle(tmp_path / "source"))
    assert [each.kubernetes_version for each in bundles.all()] == ["v1.36.2"]
    assert bundles.find(manifest.artifacts[0].sha256).read_bytes() == b"kubelet"
    assert bundles.artifacts("v1.36.2")[0].name == "kubelet"
    with pytest.raises(Refused, match="no bundle for"):
        bundles.get("v1.35.0")


def test_damaged_bundle_is_refused_and_stored_one_is_kept(bundles: Bundles, tmp_path: Path) -> None:
    good = bundles.add(bundle(tmp_path / "good"))
    bad = bundle(tmp_path / "bad", b"kubelet 2")
    (bad / "bin/kubelet").write_bytes(b"kubelet 3")
    with pytest.raises(InvalidInput, match="is damaged"):
        bundles.add(bad)
    assert bundles.all() == [good]
    assert sorted(path.name for path in (tmp_path / "kept").iterdir()) == ["v1.36.2"]


def test_a_newer_bundle_of_the_same_version_replaces_the_old(bundles: Bundles, tmp_path: Path) -> None:
    bundles.add(bundle(tmp_path / "one"))
    manifest = bundles.add(bundle(tmp_path / "two", b"another"))
    assert bundles.find(manifest.artifacts[0].sha256).read_bytes() == b"another"


def test_concurrent_adds_leave_a_complete_bundle(
    bundles: Bundles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = bundle(tmp_path / "source")
    again = threading.Thread(target=bundles.add, args=(source,))
    write = files.write

    def interrupted(path: Path, *rest: Any) -> None:
        if not again.ident:
            again.start()
            again.join(0.5)  # let the second add run as far as it can
        write(path, *rest)

    monkeypatch.setattr(files, "write", interrupted)
    manifest = bundles.add(source)
    again.join()
    assert bundles.find(manifest.artifacts[0].sha256).read_bytes() == b"kubelet"


@pytest.mark.parametrize("call", ["rmtree", "replace"])
def test_crash_during_replacement_leaves_old_or_new_bundle(
    bundles: Bundles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    bundles.add(bundle(tmp_path / "one"))
    module: Any = shutil if call == "rmtree" else os
    real = getattr(module, call)

    def killed(path: Path, *rest: Any, **options: Any) -> None:
        if Path(path).is_dir():
            if call == "rmtree":
                (Path(path) / "manifest.json").unlink()
            if call == "rmtree" or Path(path).name.endswith(".new"):
                raise KeyboardInterrupt
        real(path, *rest, **options)

    two = bundle(tmp_path / "two", b"another")
    with monkeypatch.context() as patched:
        patched.setattr(module, call, killed)
        with pytest.raises(KeyboardInterrupt):
            bundles.add(two)
    after = Bundles(tmp_path / "kept")
    after.recover()
    assert [path.name for path in (tmp_path / "kept").iterdir()] == ["v1.36.2"]
    (manifest,) = after.all()
    assert after.find(manifest.artifacts[0].sha256).read_bytes() in (b"kubelet", b"another")
    manifest = after.add(bundle(tmp_path / "three", b"a third"))
    assert after.find(manifest.artifacts[0].sha256).read_bytes() == b"a third"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"file": "../outside"}, "outside"),
        ({"file": "/etc/passwd"}, "outside"),
        ({"version": "../x"}, "Kubernetes version"),
    ],
)
def test_manifest_with_path_outside_bundle_is_refused(
    bundles: Bundles, tmp_path: Path, settings: dict[str, str], words: str
) -> None:
    with pytest.raises(InvalidInput, match=words):
        bundles.add(bundle(tmp_path / "source", **settings))  # type: ignore[arg-type]


def test_directory_without_manifest_is_refused(bundles: Bundles, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="is not a bundle"):
        bundles.add(tmp_path)


def test_specs_keep_artifacts_of_a_deleted_bundle(tmp_path: Path) -> None:
    coordinator = with_features(Coordinator(tmp_path / "state"))
    coordinator.bundles.add(bundle(tmp_path / "source"))
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp"))
    facts = Facts("w", "machine", "192.0.2.1")
    coordinator.records.put_host(HostRecord("w", "worker", facts.address, facts, 0))
    coordinator.publisher.publish()
    before = coordinator.publisher.spec("w")
    coordinator.close()
    shutil.rmtree(tmp_path / "state/bundles")
    coordinator = with_features(Coordinator(tmp_path / "state"))
    coordinator.publisher.publish()
    assert coordinator.publisher.spec("w") == before
    assert before.artifacts


def test_bundle_is_refused_without_enough_disk_space(
    bundles: Bundles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=100 << 20))
    with pytest.raises(KubefortError, match=r"v1\.36\.2 needs 512 MiB.*kept has 100 MiB free") as raised:
        bundles.add(bundle(tmp_path / "source"))
    assert f"df -h {tmp_path / 'kept'}" in raised.value.hint
    assert bundles.all() == []


def test_full_disk_leaves_no_partial_bundle(bundles: Bundles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    source = bundle(tmp_path / "source")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(KubefortError, match=r"no space left in .*kept"):
            bundles.add(source)
    assert bundles.all() == []
    bundles.add(source)


def test_helm_runs_on_the_coordinator_and_is_not_offered_to_hosts(bundles: Bundles, tmp_path: Path) -> None:
    manifest = bundle(tmp_path / "source", b"a helm") / "manifest.json"
    manifest.write_text(manifest.read_text().replace('"name": "kubelet"', '"name": "helm"'))
    bundles.add(manifest.parent)
    helm = bundles.executable("v1.36.2", "helm")
    assert helm is not None
    assert (helm.read_bytes(), bundles.artifacts("v1.36.2")) == (b"a helm", ())


@pytest.mark.parametrize("text", ["9" * 5000, "v1.36.2-" + "9" * 5000, "../outside", "v1.36.2\0"])
def test_text_that_is_no_version_names_no_bundle(tmp_path: Path, text: str) -> None:
    (tmp_path / "bundles").mkdir()
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/manifest.json").touch()
    bundles = Bundles(tmp_path / "bundles")
    assert not bundles.has(text)
    with pytest.raises(Refused):
        bundles.get(text)


def test_a_deletion_that_crashed_is_finished_and_spares_an_open_download(bundles: Bundles, tmp_path: Path) -> None:
    manifest = bundles.add(bundle(tmp_path / "source"))
    with bundles.find(manifest.artifacts[0].sha256).open("rb") as download:
        assert bundles.discard(["v1.36.2"]) == ["v1.36.2"]
        with pytest.raises(Refused):
            bundles.get("v1.36.2")
        Bundles(tmp_path / "kept").recover()
        assert list((tmp_path / "kept").iterdir()) == []
        assert download.read() == b"kubelet"
