import asyncio
import hashlib
import json
import time
from pathlib import Path

import pytest
from kubefort.system.process import Output
from kubefort_agent.system.binary_versions import installed_version
from kubefort_agent.system.runtimes.containerd import BLOBS, DURABLE, PINNED, Containerd

from tests.support.agent.binaries import FakeBinaries, Reply
from tests.support.agent.commands import Ctr


async def test_concurrent_imports_do_not_use_a_stale_image_list(
    binaries: FakeBinaries, ctr: Ctr, tmp_path: Path
) -> None:
    def slow_ctr(argv: list[str]) -> Reply:
        if "import" in argv:
            time.sleep(0.4 if argv[-1].endswith("slow") else 0.1)
        return ctr(argv)

    binaries.add("ctr", slow_ctr)
    containerd = Containerd()
    for name in ("image-slow", "image-fast"):
        (tmp_path / name).write_text(f"docker.io/library/{name}:latest")
    await asyncio.gather(*(containerd.load(tmp_path / name, name) for name in ("image-slow", "image-fast")))
    pinned = await containerd.images()
    assert pinned == {"docker.io/library/image-slow:latest": True, "docker.io/library/image-fast:latest": True}


@pytest.mark.parametrize("existing_label", ["io.cri-containerd.image=managed", "io.cri-containerd.pinned=pinned"])
async def test_interrupted_import_is_removed_and_repeated(
    binaries: FakeBinaries, ctr: Ctr, tmp_path: Path, existing_label: str
) -> None:
    containerd = Containerd()
    ctr.images["docker.io/library/etcd:1"] = [existing_label]
    assert await containerd.images() == {"docker.io/library/etcd:1": False}
    (tmp_path / "archive").write_text("docker.io/library/etcd:1")
    await containerd.load(tmp_path / "archive", "etcd:1")
    assert await containerd.images() == {"docker.io/library/etcd:1": True}
    words = [call[3] for call in binaries.calls("ctr") if call[2] == "images"]
    assert words.index("rm") < words.index("import") < words.index("label")


async def test_interrupted_import_is_removed_under_all_its_names(
    binaries: FakeBinaries, ctr: Ctr, tmp_path: Path
) -> None:
    images = {name: ["io.cri-containerd.image=managed"] for name in ("docker.io/library/etcd:1", "sha256:1234")}
    ctr.images.update(images)
    (tmp_path / "archive").write_text("docker.io/library/etcd:1")
    await Containerd().load(tmp_path / "archive", "etcd:1")
    assert {call[-1] for call in binaries.calls("ctr") if call[2:4] == ["images", "rm"]} == images.keys()


def blob(root: Path, document: object) -> str:
    """Write a document to containerd's content store and return its digest."""
    content = json.dumps(document).encode()
    name = hashlib.sha256(content).hexdigest()
    (root / "var/lib/containerd" / BLOBS / "sha256").mkdir(parents=True, exist_ok=True)
    (root / "var/lib/containerd" / BLOBS / "sha256" / name).write_bytes(content)
    return f"sha256:{name}"


@pytest.mark.parametrize("torn", ["index", "manifest", "configuration"])
@pytest.mark.parametrize("empty", [True, False])
async def test_image_with_missing_or_empty_blob_is_damaged(
    binaries: FakeBinaries, tmp_path: Path, torn: str, empty: bool
) -> None:
    digests = {"configuration": blob(tmp_path, {"config": {"Cmd": ["etcd"]}})}
    digests["manifest"] = blob(tmp_path, {"config": {"digest": digests["configuration"]}, "layers": []})
    digests["index"] = blob(tmp_path, {"manifests": [{"digest": "sha256:other"}, {"digest": digests["manifest"]}]})
    binaries.add("ctr", f"REF TYPE DIGEST\ndocker.io/library/etcd:1 x {digests['index']} {PINNED},{DURABLE}")
    assert not await Containerd().damaged("etcd:1", tmp_path)
    file = tmp_path / "var/lib/containerd" / BLOBS / digests[torn].replace(":", "/")
    file.write_bytes(b"") if empty else file.unlink()
    assert await Containerd().damaged("etcd:1", tmp_path)


LEASES = """ID CREATED AT LABELS
dead 2020-01-01T00:00:00Z containerd.io/gc.expire=2020-01-02T00:00:00Z
alive 2100-01-01T00:00:00+01:00 -"""


async def test_stale_leases_and_interrupted_images_are_removed_before_first_import(
    binaries: FakeBinaries, ctr: Ctr, tmp_path: Path
) -> None:
    binaries.add("ctr", lambda argv: LEASES if argv[2:4] == ["leases", "ls"] else ctr(argv))
    images: dict[str, list[str]] = {f"docker.io/library/{name}:1": [] for name in ("etcd", "pause")}
    ctr.images.update(images)
    containerd = Containerd()
    for name in ("etcd:1", "pause:1"):
        containerd.mark_interrupted(name)
    (tmp_path / "archive").write_text("docker.io/library/etcd:1")
    await containerd.load(tmp_path / "archive", "etcd:1")
    changes = [call[2:] for call in binaries.calls("ctr") if call[3] in ("rm", "import")]
    assert changes[0] == ["leases", "rm", "--sync", "dead"]
    assert {change[-1] for change in changes[1:-1]} == images.keys()
    assert changes[-1][1] == "import"


async def test_binary_is_asked_for_its_version_once_until_it_changes(tmp_path: Path) -> None:
    binary, runs = tmp_path / "containerd", tmp_path / "runs"
    assert await installed_version(str(binary)) == ""
    for version in ("1.7.24", "2.1.4"):
        binary.write_text(f"#!/bin/sh\necho >>{runs}\necho containerd v{version}\n")
        binary.chmod(0o755)
        assert [await installed_version(str(binary)) for _ in range(3)] == [version] * 3
    assert runs.read_text() == "\n\n"


@pytest.mark.parametrize("has_etcd", [True, False])
async def test_import_is_synced_while_it_runs_if_etcd_shares_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_etcd: bool
) -> None:
    async def run(*argv: str, **_: object) -> Output:
        calls.append(argv)
        for _turn in range(20 if "import" in argv else 1):
            await asyncio.sleep(0)
        is_listed = "--quiet" in argv and any("import" in each for each in calls)
        return Output(0, "docker.io/library/etcd:1" if is_listed else "", "")

    calls: list[tuple[str, ...]] = []
    monkeypatch.setattr("kubefort_agent.system.runtimes.containerd.run", run)
    monkeypatch.setattr("kubefort_agent.system.runtimes.containerd.SYNC_INTERVAL_S", 0)
    for name in ("containerd", "etcd") if has_etcd else ("containerd",):
        (tmp_path / "var/lib" / name).mkdir(parents=True)
    await Containerd(tmp_path).load(tmp_path / "archive", "etcd:1")
    assert (sum(each[0] == "sync" for each in calls) > 1) == has_etcd
