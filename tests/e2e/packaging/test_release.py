"""`make release` in fresh clones of the last commit. Uncommitted changes are not tested."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort import __version__
from kubefort.system import files

from tests.lab.shell import run, run_coded
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(3600)
PUBLISHED = {
    *(f"kubefort_{__version__}_{name}.{kind}" for name in ("amd64", "arm64") for kind in ("deb", "cdx.json")),
    *(f"kubefort-{__version__}-1.{name}.rpm" for name in ("x86_64", "aarch64")),
    f"kfctl-{__version__}-py3-none-any.whl",
}


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("keys")
    yield directory
    run("gpgconf", "--homedir", directory / "kubefort-packages/gnupg", "--kill", "gpg-agent")


def release(source: Path, clone: Path, keys: Path, umask: str, **environment: str) -> Path:
    script = f'umask {umask}; git clone "$0" "$1"; make -C "$1" release'
    environment |= {"XDG_DATA_HOME": str(keys), "KUBEFORT_SIGNING_KEY": ""}
    run("sh", "-ec", script, source, clone, env=environment, timeout=2400)
    return clone


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory, keys: Path) -> Path:
    return release(REPOSITORY, tmp_path_factory.mktemp("first"), keys, "022")


def checksums(clone: Path) -> dict[str, str]:
    return {name: files.sha256(clone / "dist" / name) for name in PUBLISHED}


def test_the_signature_covers_every_published_file(first: Path, tmp_path: Path) -> None:
    listed = first / "dist/SHA256SUMS"
    assert {name: digest for digest, name in map(str.split, listed.read_text().splitlines())} == checksums(first)
    run("gpg", "--homedir", tmp_path, "--output", tmp_path / "key.gpg", "--dearmor", first / "build/repo/kubefort.asc")
    verify = ("gpgv", "--keyring", tmp_path / "key.gpg", f"{listed}.asc", "-")
    assert run_coded(*verify, stdin=listed.read_bytes(), check=False)[0] == 0
    assert run_coded(*verify, stdin=listed.read_bytes() + b"\n", check=False)[0] == 1


def test_another_directory_without_caches_builds_identical_packages(first: Path, keys: Path, tmp_path: Path) -> None:
    second = release(first, tmp_path / "a/clone", keys, "077", XDG_CACHE_HOME=str(tmp_path / "cache"), TZ="JST-9")
    assert checksums(second) == checksums(first)


def test_an_untracked_file_stops_the_release(tmp_path: Path) -> None:
    run("git", "clone", REPOSITORY, tmp_path, timeout=300)
    (tmp_path / "agent/kubefort_agent/untracked.py").touch()
    code, output = run_coded("make", "-C", tmp_path, "release", check=False)
    assert (code, "untracked.py" in output, (tmp_path / "dist").exists()) == (2, True, False), output
