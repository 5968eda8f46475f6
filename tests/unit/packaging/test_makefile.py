"""Test targets install the tools that a minimal Debian lacks before they run pytest."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support.paths import REPOSITORY


@pytest.mark.parametrize(("target", "tools"), [("unit", {"ip", "journalctl"}), ("integration", {"ip", "sysctl"})])
def test_a_target_installs_its_tools_first(target: str, tools: set[str]) -> None:
    plan = subprocess.run(
        ["make", "--dry-run", target], cwd=REPOSITORY, capture_output=True, text=True, check=True
    ).stdout
    assert tools <= set(re.findall(r"(\S+)=\S+", plan.partition("pytest")[0]))
