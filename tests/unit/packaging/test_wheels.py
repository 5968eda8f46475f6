"""Selecting the entries of a wheel to unpack."""

import zipfile
from pathlib import Path

import pytest

from wheels import place, unpack, wanted


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("grpc/_cython/_credentials/roots.pem", True),
        ("x-1.0.dist-info/METADATA", True),
        ("x-1.0.dist-info/licenses/LICENSE", False),
        ("x-1.0.dist-info/RECORD", False),
        ("psutil/tests/test_all.py", False),
        ("x/tests.py", True),
        ("x/module.pyi", False),
    ],
)
def test_only_runtime_files_are_kept(entry: str, expected: bool) -> None:
    assert wanted(entry) is expected


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("x/a.py", "x/a.py"),
        ("x-1.data/purelib/x/b.py", "x/b.py"),
        ("x-1.data/platlib/x.so", "x.so"),
        ("x-1.data/scripts/tool", None),
        ("x-1.data/data/share/man/x.1", None),
    ],
)
def test_data_directories_are_flattened(entry: str, expected: str | None) -> None:
    assert place(entry) == expected


def test_unpack_writes_the_modules_and_nothing_outside(tmp_path: Path) -> None:
    path = tmp_path / "x-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("x/__init__.py", "NAME = 1")
        archive.writestr("x/tests/test_x.py", "")
        archive.writestr("x-1.0.data/platlib/y.py", "")
    unpack(path, tmp_path / "out")
    found = sorted(str(file.relative_to(tmp_path / "out")) for file in (tmp_path / "out").rglob("*") if file.is_file())
    assert found == ["x/__init__.py", "y.py"]


def test_wheel_with_path_traversal_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "x-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("../outside.py", "")
    with pytest.raises(SystemExit, match="outside"):
        unpack(path, tmp_path / "out")
    assert not (tmp_path / "outside.py").exists()
