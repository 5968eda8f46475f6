"""docs/reference/preflight-checks.md lists every check."""

import re

from kubefort_agent.features.preflight.registry import checkers
from kubefort_coordinator.lifecycle.hosts.preflight import COMPARISONS

from tests.support.paths import REPOSITORY

PAGE = REPOSITORY / "docs/reference/preflight-checks.md"


def test_documented_checks_match_the_registries() -> None:
    named = re.findall(r"^\| `(\w+)", PAGE.read_text(), re.MULTILINE)
    assert list(dict.fromkeys(named)) == [*checkers(), *COMPARISONS]
