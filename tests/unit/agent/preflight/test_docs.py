"""docs/reference/preflight-checks.md names the checks that there are."""

from __future__ import annotations

import re

from kubefort_agent.preflight.registry import checkers
from kubefort_coordinator.cluster.preflight import COMPARISONS

from tests.support.paths import REPOSITORY

PAGE = REPOSITORY / "docs/reference/preflight-checks.md"


def test_the_tables_and_the_registries_name_the_same_checks() -> None:
    named = re.findall(r"^\| `(\w+)", PAGE.read_text(), re.MULTILINE)
    assert list(dict.fromkeys(named)) == [*checkers(), *COMPARISONS]
