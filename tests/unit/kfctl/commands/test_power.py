"""kfctl node power on a host whose coordinators have no leader."""

import json

import pytest
from kfctl.actions.recovery import leaderless
from kfctl.local import coordinator_setup

from tests.support.kfctl.cli import Kfctl


@pytest.mark.parametrize(
    ("command", "state", "flags", "status"),
    [
        ("status w1", "off", [], None),
        ("on w1 --dry-run", "off", [], "dry-run"),
        ("on w1", "on", ["--on"], "unchanged"),
        ("on w1 --force", "off", ["--on", "--force"], "succeeded"),
    ],
)
def test_without_a_leader_the_local_copy_is_used(
    kfctl: Kfctl, monkeypatch: pytest.MonkeyPatch, command: str, state: str, flags: list[str], status: str | None
) -> None:
    calls = []

    async def call(failure: str, *arguments: str) -> str:
        calls.append(arguments)
        return json.dumps({"state": state})

    monkeypatch.setattr(leaderless, "is_replica", lambda: True)
    monkeypatch.setattr(leaderless, "ELECTION_S", 0.0)
    monkeypatch.setattr(coordinator_setup, "call", call)
    result = kfctl("node", "power", *command.split(), "-o", "json")
    assert (json.loads(result.stdout).get("status"), calls) == (status, [("power", *flags, "--", "w1")])
