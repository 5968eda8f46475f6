"""Enforce the layout of the tests directory, which CONTRIBUTING.md describes."""

import ast
import re
from collections.abc import Callable
from pathlib import Path

from tests.support.paths import REPOSITORY
from tests.support.sources import parsed

HELPER_DIRECTORIES = {"support", "lab", "tools", "bench", "fuzz", "explore", "gate"}
PRODUCT_PACKAGES = {"kubefort", "kubefort_agent", "kubefort_coordinator", "kfctl"}
MODULES = sorted(path.relative_to(REPOSITORY) for path in (REPOSITORY / "tests").rglob("*.py"))

Imports = list[tuple[Path, list[str]]]


def is_collected(name: str) -> bool:
    """Return whether pytest itself loads a module with this name."""
    return name.startswith("test_") or name == "conftest"


def imports(directory: str, only_if: Callable[[str], object] = bool) -> Imports:
    """Return each importing file with the parts of an imported name: `from a.b import c` gives ["a", "b", "c"]."""
    found: Imports = []
    for path, tree in parsed([directory], only_if):
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                found += [(path, alias.name.split(".")) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                package = path.parts[: -node.level] if node.level else ()
                module = node.module.split(".") if node.module else []
                found += [(path, [*package, *module, alias.name]) for alias in node.names]
    return found


def test_no_module_imports_a_test_module_or_a_conftest() -> None:
    names_a_module = re.compile(r"(?<!def )\btest_|conftest").search
    internal = [(path, name) for path, name in imports("tests", names_a_module) if name[0] == "tests"]
    assert internal
    violations = [f"{path}: {'.'.join(name)}" for path, name in internal if any(map(is_collected, name))]
    assert not violations, "Move shared helpers to tests/support, and shared fixtures to a conftest.py."


def test_lab_imports_neither_the_product_nor_other_test_code() -> None:
    from_lab = imports("tests/lab")
    assert from_lab
    violations = [
        f"{path}: {'.'.join(name)}"
        for path, name in from_lab
        if name[0] in PRODUCT_PACKAGES or (name[0] == "tests" and name[:2] != ["tests", "lab"])
    ]
    assert not violations, "Move code that needs the product to tests/support."


def test_no_test_file_is_numbered() -> None:
    violations = [str(path) for path in MODULES if re.match(r"test_\d", path.name)]
    assert not violations, "Name the file after its subject."


def test_helper_modules_are_in_helper_directories() -> None:
    helpers = [path for path in MODULES if not is_collected(path.stem) and path != Path("tests/__init__.py")]
    assert helpers
    violations = [str(path) for path in helpers if path.parts[1] not in HELPER_DIRECTORIES]
    assert not violations, "Move helper modules to tests/support."
