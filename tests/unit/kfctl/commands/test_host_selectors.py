"""`status`, `nodes` and `doctor` select hosts like kubectl."""

from __future__ import annotations

import json

import pytest
from kfctl.cli import host_options
from kubefort.model.reports import fleet
from msgspec.structs import replace

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator
from tests.support.kfctl.overviews import FINE, HOST


@pytest.fixture(autouse=True)
def hosts(fake: FakeCoordinator) -> None:
    workers = (replace(HOST, name=f"w{n}", role="worker", labels={"n": f"{n}"}, connected=n != 29) for n in range(30))
    fake.overview = replace(FINE, hosts=(HOST, *workers))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("w3 w29", ["w29", "w3"]),
        ("--role control-plane", ["cp1"]),
        ("--status unreachable", ["w29"]),
        ("-l n=7", ["w7"]),
    ],
)
def test_selectors_change_the_list_but_not_the_verdict(kfctl: Kfctl, arguments: str, expected: list[str]) -> None:
    assert [each["name"] for each in json.loads(kfctl("nodes", "-o", "json", *arguments.split()).stdout)] == expected
    result = kfctl("status", "-o", "json", *arguments.split())
    assert (result.exit_code, [each["name"] for each in json.loads(result.stdout)["overview"]["hosts"]]) == (
        1,
        expected,
    )


def test_status_lists_a_screenful_unless_asked_for_all(kfctl: Kfctl) -> None:
    assert [kfctl("status", *more).stdout.count("10.0.0.1") for more in ((), ("--limit=0",))] == [20, 31]


@pytest.mark.parametrize("command", ["status", "nodes", "doctor"])
def test_an_unknown_host_is_an_error(kfctl: Kfctl, command: str) -> None:
    result = kfctl(command, "w1", "nosuchhost")
    assert (result.exit_code, result.stdout, "nosuchhost" in result.stderr) == (1, "", True)


def test_the_option_offers_every_state() -> None:
    assert host_options.STATES == fleet.STATES
