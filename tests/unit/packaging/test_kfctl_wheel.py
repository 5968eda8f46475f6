"""The content and the metadata of kfctl's wheel."""

import ast
import email
import importlib.metadata
import shutil
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from kfctl.main import cli
from kubefort.model.releases.release import SUMS, read_release
from kubefort.system import files
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import kfctl_wheel
from tests.support.kfctl.wheel import build_wheel
from tests.support.paths import REPOSITORY
from tests.support.signing import release


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def declared(wheel: Path) -> set[Requirement]:
    with zipfile.ZipFile(wheel) as archive:
        (name,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        metadata = email.message_from_bytes(archive.read(name))
    return set(map(Requirement, metadata.get_all("Requires-Dist", [])))


def imported_packages(source: bytes) -> Iterator[str]:
    """Yield the top-level name of every import in a module, also of those in functions."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module.partition(".")[0]


def test_the_dependencies_are_exactly_what_is_imported(wheel: Path) -> None:
    imported: set[str] = set()
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if name.endswith(".py"):
                imported.update(imported_packages(archive.read(name)))
    providers = importlib.metadata.packages_distributions()
    third_party = imported - sys.stdlib_module_names - {"kfctl", "kubefort"}
    needed = {canonicalize_name(name) for package in third_party for name in providers[package]}
    assert needed == {canonicalize_name(requirement.name) for requirement in declared(wheel)}


def test_the_ranges_are_those_of_the_other_distributions(wheel: Path) -> None:
    others: set[Requirement] = set()
    for directory in ("proto", "coordinator"):
        project = tomllib.loads((REPOSITORY / directory / "pyproject.toml").read_text())["project"]
        others.update(map(Requirement, project["dependencies"]))
    assert declared(wheel) <= {requirement for requirement in others if not requirement.name.startswith("kubefort")}


def test_it_has_the_two_packages_the_dashboard_and_the_license(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    information = wheel.name.removesuffix("-py3-none-any.whl") + ".dist-info"
    assert {name.partition("/")[0] for name in names} == {"kfctl", "kubefort", information}
    assert f"{information}/licenses/LICENSE" in names
    coordinator = REPOSITORY / "coordinator"
    static_files = [path for path in (coordinator / "kfctl/dashboard/static").rglob("*") if path.is_file()]
    assert names > {str(path.relative_to(coordinator)) for path in static_files}


async def test_another_time_builds_the_same_file(wheel: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1700000000")
    monkeypatch.setenv("TZ", "JST-9")
    assert files.sha256(await kfctl_wheel.build(tmp_path)) == files.sha256(wheel)


def test_verify_checks_the_wheel_and_hosts_never_get_it(wheel: Path, tmp_path: Path) -> None:
    def verify() -> int:
        return CliRunner().invoke(cli, ["verify", str(tmp_path)], catch_exceptions=False).exit_code

    release(tmp_path, wheel.name.split("-")[1])
    copy = Path(shutil.copy(wheel, tmp_path))
    with (tmp_path / SUMS).open("a") as sums:
        sums.write(f"{files.sha256(wheel)}  {wheel.name}\n")
    assert [Path(package.name).suffix for package in read_release(tmp_path).packages] == [".deb", ".deb"]
    assert verify() == 0
    for package in tmp_path.glob("*.deb"):  # a laptop downloads only the wheel
        package.unlink()
    assert verify() == 0
    copy.write_bytes(b"x" + wheel.read_bytes()[1:])
    assert verify() == 1
