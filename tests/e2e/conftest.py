"""Provide one lab per end-to-end test module. If a test fails, the hosts' logs are saved in build/logs."""

import re
from collections.abc import Generator, Iterator

import pytest

from tests.lab import Lab
from tests.support.paths import REPOSITORY

LOGS = REPOSITORY / "build" / "logs"
_failed = pytest.StashKey[bool]()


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
    """Provide an empty lab for the module."""
    name = re.sub(r"[^a-z0-9]+", "-", f"{request.path.parent.name}-{request.path.stem.removeprefix('test_')}")
    with Lab(name) as lab:
        yield lab
        if request.node.stash.get(_failed, False):
            lab.logs(LOGS / name)
