"""`status`, `nodes` and `doctor` select hosts like kubectl."""

import json

import pytest
from kfctl.cli import host_options
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports import fleet
from msgspec.structs import replace

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator
from tests.support.kfctl.overviews import FINE, HOST


@pytest.fixture(autouse=True)
def hosts(fake: FakeCoordinator) -> None:
    workers = (replace(HOST, name=f"w{n}", role="worker", labels={"n": f"{n}"}, connected=n != 29) for n in range(30))
    fake.overview = replace(FINE, hosts=(HOST, *workers))
    fake.states = [OperationState("", "restart", "Restart", "succeeded", ())]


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


def started(fake: FakeCoordinator) -> dict[str, object]:
    return dict(json.loads(fake.requests("StartOperation")[-1].arguments))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("node reboot -l n in (7,8)", ["w7", "w8"]),
        ("node reboot w7 w9 -l n in (7,8)", ["w7"]),
        ("self-upgrade 0.2.0 -l n=7", ["w7"]),
        ("certs renew -l n!=7", ["cp1"]),
        ("restart etcd -l n!=7", ["cp1"]),
    ],
)
def test_a_selector_chooses_the_hosts_of_a_rollout(
    kfctl: Kfctl, fake: FakeCoordinator, command: str, expected: list[str]
) -> None:
    control_plane, *workers = fake.overview.hosts
    workers = [replace(worker, run_modes={}) for worker in workers]
    fake.overview = replace(FINE, hosts=(replace(control_plane, run_modes={"etcd": "systemd"}), *workers))
    words, _, selector = command.partition(" -l ")
    assert kfctl(*words.split(), "-l", selector, "--dry-run").exit_code == 0
    assert started(fake)["hosts"] == expected


def test_a_selector_leaves_out_a_host_whose_join_has_stopped(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    joining = replace(HOST, name="new", role="worker", labels={"n": "7"}, stage="enrolled")
    fake.overview = replace(FINE, hosts=(*fake.overview.hosts, joining))
    assert kfctl("node", "reboot", "-l", "n=7", "--dry-run").exit_code == 0
    assert started(fake)["hosts"] == ["w7"]


@pytest.mark.parametrize("selector", ["n=99", "", "n in 7"])
@pytest.mark.parametrize("command", ["node reboot", "restart kubelet", "certs renew", "self-upgrade 0.2.0"])
def test_a_selector_without_a_match_starts_nothing(
    kfctl: Kfctl, fake: FakeCoordinator, command: str, selector: str
) -> None:
    assert kfctl(*command.split(), "-l", selector, "--yes").exit_code == 1
    assert not fake.requests("StartOperation")


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("w1,w[!2]*", ["w1", "w[!2]*"]),
        ("gpu", ["gpu"]),
        ("a=b,c", ["a=b,c"]),
        ("a in (b,c)", ["a in (b,c)"]),
        ("a,!b", ["a,!b"]),
        ("example.org/gpu,a", ["example.org/gpu,a"]),
    ],
)
def test_a_group_is_one_selector_or_a_list_of_patterns(
    kfctl: Kfctl, fake: FakeCoordinator, value: str, expected: list[str]
) -> None:
    assert kfctl("restart", "kubelet", "--canary", value, "--group", value, "--dry-run").exit_code == 0
    assert started(fake)["groups"] == [expected, expected]
