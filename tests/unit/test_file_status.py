"""A file that cannot be examined is not a missing file. Since Python 3.14, pathlib's methods take it for one."""

import ast
import errno
import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.system import file_status, files
from kubefort_coordinator.core.pki.keystore import Pki

from tests.support.sources import parsed

CHECKS = (file_status.exists, file_status.is_file, file_status.is_dir, file_status.is_symlink)
TOO_LONG = "x" * 300


def make_unknown(path: Path) -> None:
    """Make stat fail for `path` with an error that does not mean "missing", even for root."""
    path.unlink(missing_ok=True)
    path.symlink_to(TOO_LONG)


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("name", ["file", "directory", "link", "dangling", "loop", "missing", "file/below", "a\0b"])
def test_answers_like_pathlib(check: Callable[[Path], bool], name: str, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "loop").symlink_to("loop")
    path = tmp_path / name
    assert check(path) == getattr(path, check.__name__)()


@pytest.mark.parametrize("check", [*CHECKS, file_status.is_taken, file_status.is_visible])
def test_another_error_is_raised(check: Callable[[Path], bool], tmp_path: Path) -> None:
    with pytest.raises(OSError, match="too long"):
        check(tmp_path / TOO_LONG)


def test_the_copy_of_a_file_that_cannot_be_examined_stays(tmp_path: Path) -> None:
    spec = tmp_path / "spec.json"
    files.write_twice(spec, b"{}", 0o600)
    make_unknown(spec)
    with pytest.raises(OSError, match="too long"):
        files.repair_from_copy(spec)
    assert files.copy_of(spec).read_bytes() == b"{}"


def test_a_saved_file_that_cannot_be_examined_is_not_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key").write_text("new")
    (tmp_path / "key.old").write_text("saved")

    def fail(path: Path, **options: bool) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", fail)
        with pytest.raises(OSError, match="Input/output"):
            files.set_aside(tmp_path / "key", "key.old")
    assert (tmp_path / "key.old").read_text() == "saved"


def test_a_ca_that_cannot_be_examined_is_not_replaced(tmp_path: Path) -> None:
    Pki(tmp_path).ensure_fleet_ca()
    pair = list(tmp_path.rglob("fleet-ca.*"))
    assert len(pair) == 2
    for path in pair:
        make_unknown(path)
    with pytest.raises(OSError, match="too long"):
        Pki(tmp_path).ensure_fleet_ca()
    assert all(path.is_symlink() for path in pair)


def test_the_product_does_not_ask_pathlib() -> None:
    methods = {check.__name__ for check in CHECKS}
    suspect = re.compile(rf"(?<!\bfile_status)\.({'|'.join(methods)})\(")
    found = []
    for path, tree in parsed(("agent", "coordinator", "proto/kubefort"), only_if=suspect.search):
        for node in ast.walk(tree):
            if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
                continue
            if node.func.attr in methods and ast.unparse(node.func.value) not in ("file_status", "tunnel"):
                found.append(f"{path}:{node.lineno}")
    assert found == [], "use kubefort.system.file_status"
