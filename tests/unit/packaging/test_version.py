"""`kubefort.__version__` is the version. The files that must repeat it agree with it."""

import re
import tomllib

import pytest
from kubefort import __version__

from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("directory", ["proto", "agent", "coordinator"])
def test_each_distribution_has_the_version(directory: str) -> None:
    assert tomllib.loads((REPOSITORY / directory / "pyproject.toml").read_text())["project"]["version"] == __version__


def test_the_changelog_starts_with_the_version() -> None:
    headings = re.findall(
        r"^## (\S+) \((?:unreleased|\d{4}-\d\d-\d\d)\)$", (REPOSITORY / "CHANGELOG.md").read_text(), re.M
    )
    assert headings[:1] == [__version__]
