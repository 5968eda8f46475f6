"""Labs for the end-to-end tests: one for each module, its hosts' logs kept in build/ when a test failed."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator

import pytest

from tests.lab import Lab
from tests.support.paths import REPOSITORY

LOGS = REPOSITORY / "build" / "logs"
_failed = pytest.StashKey[bool]()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run smoke tests first. The sort is stable, so the tests of a module stay together and in order."""
    items.sort(key=lambda item: item.get_closest_marker("smoke") is None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        module = item.getparent(pytest.Module)
        assert module is not None
        module.stash[_failed] = True
    return report


@pytest.fixture(scope="module")
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A lab of the module's own, empty at first."""
    name = re.sub(r"[^a-z0-9]+", "-", f"{request.path.parent.name}-{request.path.stem.removeprefix('test_')}")
    with Lab(name) as lab:
        yield lab
        if request.node.stash.get(_failed, False):
            lab.logs(LOGS / name)
