"""Files that the leader cannot read where they are."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from kfctl.local import staging
from kubefort.errors import InvalidInput
from kubefort.model.reports.overview import Overview
from kubefort.system import files, paths
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.artifacts.uploads import UPLOADS, Uploads

from tests.explore.bundles import bundle


class Leader:
    """The calls of kfctl's client that an upload uses, answered by the coordinator's own code."""

    def __init__(self, directory: Path) -> None:
        self.uploads, self.address = Uploads(directory), "127.0.0.1"

    async def overview(self, _: object) -> Overview:
        return Overview("", 0.0, address=self.address)

    async def upload(self, upload: str, name: str = "", offset: int = 0, data: bytes = b"") -> str:
        if name:
            return str(self.uploads.write(upload, name, offset, data))
        self.uploads.remove(upload)
        return ""


@pytest.fixture(autouse=True)
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(paths, "INCOMING", tmp_path / "incoming")
    monkeypatch.setattr(staging, "CHUNK", 3)
    return Leader(tmp_path / UPLOADS)


def coordinator_reads(file: Path) -> bool:
    """Read a file as the coordinator's unit does: as root without capabilities."""
    return subprocess.run(["setpriv", "--bounding-set=-all", "cat", file], capture_output=True).returncode == 0


@pytest.mark.parametrize(
    ("owner", "home_mode", "file_mode"),
    [(1000, 0o750, 0o644), (1000, 0o755, 0o600), (1000, 0o711, 0o644), (0, 0o700, 0o600)],
)
@pytest.mark.parametrize("given", ["home", "link"])
async def test_only_an_unreadable_file_is_copied(
    tmp_path: Path, leader: Any, owner: int, home_mode: int, file_mode: int, given: str
) -> None:
    files.write(tmp_path / "home/a/file", "content", file_mode, (owner, owner))
    os.chown(tmp_path / "home", owner, owner)
    (tmp_path / "home").chmod(home_mode)
    (tmp_path / "link").symlink_to("home")
    async with staging.readable(leader, tmp_path / given, ["a/file", "missing"]) as directory:
        assert coordinator_reads(directory / "a/file")
        assert (directory == tmp_path / given) == coordinator_reads(tmp_path / given / "a/file")
    assert not [*(tmp_path / UPLOADS).glob("*")]


@pytest.mark.parametrize("keep", [True, False])
async def test_upload_to_another_host_outlives_an_error_only_on_request(
    tmp_path: Path, leader: Any, keep: bool
) -> None:
    files.write(tmp_path / "file", "content")
    leader.address = "192.0.2.1"
    with pytest.raises(InvalidInput):  # noqa: PT012
        async with staging.readable(leader, tmp_path, ["file"], keep_on_error=keep) as directory:
            assert (directory.parent.name, (directory / "file").read_text()) == (UPLOADS, "content")
            raise InvalidInput("stopped")
    assert (directory / "file").exists() == keep
    os.utime(directory if keep else tmp_path, (0, 0))
    leader.uploads.expire()
    assert not directory.exists()


@pytest.mark.parametrize(
    ("upload", "name", "offset"),
    [
        ("..", "a", 0),
        ("0" * 16, "../a", 0),
        ("0" * 16, "/a", 0),
        ("0" * 16, "a\0", 0),
        ("0" * 16, ".", 0),
        ("0" * 16, "a", 1),
    ],
)
def test_upload_stays_in_its_directory_and_has_no_holes(leader: Any, upload: str, name: str, offset: int) -> None:
    with pytest.raises(InvalidInput):
        leader.uploads.write(upload, name, offset, b"data")


def test_coordinator_links_incoming_files_and_copies_others(tmp_path: Path) -> None:
    sources = {"v1.34.3": (tmp_path / UPLOADS, 2), "v1.35.6": (paths.INCOMING, 2), "v1.36.2": (tmp_path, 1)}
    for version, (source, links) in sources.items():
        manifest = Bundles(tmp_path / "bundles").add(bundle(source / "a", version))
        assert {(tmp_path / "bundles" / version / each.file).stat().st_nlink for each in manifest.artifacts} == {links}
