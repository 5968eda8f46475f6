"""The bundle for an emulated host, made from a tiny one."""

import json
from pathlib import Path

import pytest

from tests.lab import LabError, archive, bundle, small_bundle


def write_image(path: Path, reference: str) -> Path:
    archive.write(archive.Image(reference, entrypoint=[], files={}, links={}), path)
    return path


@pytest.fixture(autouse=True)
def full_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = tmp_path / "full"
    (source / "bin").mkdir(parents=True)
    (source / "images").mkdir()
    artifacts = []
    for name in ("kubelet", "etcd"):
        (source / "bin" / name).write_text(name)
        artifacts.append(bundle.listed(source, "binary", source / "bin" / name))
    for name in ("etcd", "pause"):
        path = write_image(source / f"images/{name}.tar", f"example.org/{name}:1")
        artifacts.append({**bundle.listed(source, "image", path), "ref": f"example.org/{name}:1"})
    (source / "manifest.json").write_text(json.dumps({"artifacts": artifacts}))
    monkeypatch.setattr(bundle, "ensure", lambda version: source)
    monkeypatch.setenv("KUBEFORT_LAB_CACHE", str(tmp_path / "cache"))


def test_extra_images_are_added_or_replace_those_of_their_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    added = write_image(tmp_path / "added.tar", "example.org/added:2")
    newer = write_image(tmp_path / "pause.tar", "example.org/pause:2")
    monkeypatch.setenv(small_bundle.IMAGES_VARIABLE, f"{added}:{newer}")

    with small_bundle.temporary("v1.34.3") as directory:
        artifacts = json.loads((directory / "manifest.json").read_text())["artifacts"]
        assert all(archive.sha256(directory / entry["file"]) == entry["sha256"] for entry in artifacts)

    assert [entry.get("ref", entry["file"]) for entry in artifacts] == [
        "bin/kubelet",
        "example.org/etcd:1",
        "example.org/added:2",
        "example.org/pause:2",
    ]
    assert not directory.exists()


def test_a_file_that_is_no_image_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "notes.tar").write_text("no archive")
    monkeypatch.setenv(small_bundle.IMAGES_VARIABLE, str(tmp_path / "notes.tar"))
    with pytest.raises(LabError, match=small_bundle.IMAGES_VARIABLE), small_bundle.temporary("v1.34.3"):
        pass
