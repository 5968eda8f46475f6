"""`kfctl config validate` with each kind of file at and beyond its limit, in a process with 2 GiB of memory."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cluster_file import HEAD

pytestmark = pytest.mark.e2e

KIB = 1 << 10
MIB = 1 << 20
OBJECT = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n"
MANIFEST = "addons: [{name: a, manifests: [input]}]\n"
VALUES = (
    "addons: [{name: a, chart: {repository: 'https://a.example', name: a, version: 1.0.0}, valuesFiles: [input]}]\n"
)
PASSWORD = "registries: {a.example: {username: u, passwordFile: input}}\n"
FILE = "files: [{path: /etc/a, source: input}]\n"
ALIASES = f"{OBJECT}a: &a {'x' * 100_000}\nb: &b [{'*a,' * 200}]\n"

Write = Callable[[Path], object]


def text(content: str) -> Write:
    return lambda path: path.write_text(content)


def padded(content: str, size: int) -> Write:
    return lambda path: path.write_text(content + "#" * (size - len(content)))


def three_gib(path: Path) -> None:
    path.touch()
    os.truncate(path, 3 << 30)


def directory_of(content: str, count: int) -> Write:
    def write(path: Path) -> None:
        path.mkdir()
        for number in range(count):
            (path / f"{number}.yaml").write_text(content)

    return write


def validate(directory: Path, settings: str | None, write: Write) -> subprocess.CompletedProcess[str]:
    """Validate a cluster.yaml that names the file `input`. Without `settings`, that file is the cluster.yaml."""
    write(directory / "input")
    (directory / "cluster.yaml").write_text(HEAD + (settings or ""))
    kfctl = Path(sys.executable).with_name("kfctl")
    command = ["prlimit", f"--as={2 << 30}", str(kfctl), "config", "validate", "cluster.yaml" if settings else "input"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.parametrize(
    ("settings", "limit", "content"),
    [(None, MIB, HEAD), (MANIFEST, 16 * MIB, OBJECT), (VALUES, 2 * MIB, "a: 1\n"), (PASSWORD, 256 * KIB, "")],
    ids=["cluster", "manifest", "values", "password"],
)
def test_a_file_at_its_limit_is_read(tmp_path: Path, settings: str | None, limit: int, content: str) -> None:
    at_limit = validate(tmp_path, settings, padded(content, limit))
    assert at_limit.returncode == 0, at_limit.stderr
    assert "larger than the limit" in validate(tmp_path, settings, padded(content, limit + 1)).stderr


BEYOND = {
    "cluster": (None, three_gib, "1 MiB"),
    "cluster-values": (None, text(f"{HEAD}certSans: [{'a,' * 400_000}]"), "200,000 values"),
    "cluster-depth": (None, text("[" * MIB), "40 levels"),
    "cluster-keys": (None, text(f"? {'k' * 500_000}\n: [{'a,' * 150_000}]"), "1024 characters"),
    "file": (FILE, three_gib, "256 KiB"),
    "values": (VALUES, three_gib, "2 MiB"),
    "manifest": (MANIFEST, three_gib, "16 MiB"),
    "manifest-aliases": (MANIFEST, text(f"{ALIASES}c: [{'*b,' * 200}]"), "64 MiB"),
    "manifest-directory": (MANIFEST, directory_of(ALIASES, 150), "64 MiB"),
    "manifest-depth": (MANIFEST, text('{"a":' * MIB), "200 levels"),
    "manifest-depth-by-alias": (MANIFEST, text("a: &a 1\n" + "a: &a [[[[*a]]]]\n" * 1000), "200 levels"),
    "manifest-json-values": (MANIFEST, text('{"a": [' + "{}," * 5_000_000 + "1]}"), "1,000,000 values"),
}


@pytest.mark.parametrize(("settings", "write", "limit"), BEYOND.values(), ids=list(BEYOND))
def test_a_file_beyond_a_limit_is_refused(tmp_path: Path, settings: str | None, write: Write, limit: str) -> None:
    result = validate(tmp_path, settings, write)
    assert (result.returncode, "Traceback" in result.stderr) == (1, False), result.stderr[-500:]
    assert limit in result.stderr
