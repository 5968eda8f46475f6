"""`status`, `nodes` and `doctor` select hosts like kubectl."""

import json

import pytest
from kfctl.cli import host_options
from kubefort.model.hosts.status import Check
from kubefort.model.reports import fleet
from kubefort.model.settings.cluster import HostEntry

from tests.support.kfctl import calls

HOSTS = (HostEntry("cp1", "control-plane"), *(HostEntry(f"w{n}", "worker", labels={"n": f"{n}"}) for n in (7, 8, 9)))


@pytest.fixture
def cluster(simulate):
    return simulate(hosts=HOSTS)


def requested(cluster, *arguments):
    """Return the arguments of the operation that a dry run of the command asks the coordinator for."""
    requests = calls.record(cluster, "StartOperation")
    cluster.kfctl(*arguments, "--dry-run")
    return json.loads(requests[-1].arguments)


def test_selectors_change_the_list_but_not_the_verdict(cluster):
    cluster.power_off("w9")
    cluster.wait(120)
    for arguments, expected in (
        ("w7 w9", ["w9", "w7"]),
        ("--role control-plane", ["cp1"]),
        ("--status unreachable", ["w9"]),
        ("-l n=7", ["w7"]),
    ):
        assert [host["name"] for host in cluster.json(f"nodes {arguments}")] == expected
        result = cluster.kfctl(f"status -o json {arguments}")
        assert result.exit_code == 1
        assert [host["name"] for host in json.loads(result.stdout)["overview"]["hosts"]] == expected


def test_status_lists_a_screenful_unless_asked_for_all(cluster):
    requests = calls.record(cluster, "GetOverview")
    rows = [cluster.kfctl(f"status {flag}").stdout.count(" node ") for flag in ("", "--limit=2", "--limit=0")]
    assert rows == [4, 2, 4]
    assert [json.loads(request.query).get("limit") for request in requests] == [20, 2, None]


def test_an_unknown_host_is_an_error(cluster):
    for command in ("status", "nodes", "doctor"):
        result = cluster.kfctl(command, "w7", "nosuchhost")
        assert (result.exit_code, result.stdout, "nosuchhost" in result.stderr) == (1, "", True), command


def test_the_option_offers_every_state():
    assert host_options.STATES == fleet.STATES


def test_a_selector_chooses_the_hosts_of_a_rollout(cluster):
    for command, selector, expected in (
        ("node reboot", "n in (7,8)", ["w7", "w8"]),
        ("node reboot w7 w9", "n in (7,8)", ["w7"]),
        ("self-upgrade 0.2.0", "n=7", ["w7"]),
        ("certs renew", "n!=7", ["cp1"]),
        ("restart etcd", "n!=7", ["cp1"]),
    ):
        assert requested(cluster, *command.split(), "-l", selector)["hosts"] == expected


def test_a_selector_leaves_out_a_host_whose_join_has_stopped(cluster):
    token = cluster.json("token create --label n=7")["token"]
    cluster.join("new", token=token, preflight=(Check("Swap", "error", "swap is on"),))
    cluster.finish("join")
    assert [host["name"] for host in cluster.json("nodes -l n=7")] == ["new", "w7"]
    assert cluster.kfctl("node reboot -l n=7 --yes").exit_code == 0
    assert [host.name for host in cluster.hosts if host.boots > 1] == ["w7"]


def test_a_selector_without_a_match_starts_nothing(cluster):
    requests = calls.record(cluster, "StartOperation")
    for command in ("node reboot", "restart kubelet", "certs renew", "self-upgrade 0.2.0"):
        for selector in ("n=99", "", "n in 7"):
            result = cluster.kfctl(*command.split(), "-l", selector, "--yes")
            assert (result.exit_code, requests) == (1, []), (command, selector)


def test_a_group_is_one_selector_or_a_list_of_patterns(cluster):
    for value, expected in (
        ("w1,w[!2]*", ["w1", "w[!2]*"]),
        ("gpu", ["gpu"]),
        ("a=b,c", ["a=b,c"]),
        ("a in (b,c)", ["a in (b,c)"]),
        ("a,!b", ["a,!b"]),
        ("example.org/gpu,a", ["example.org/gpu,a"]),
    ):
        arguments = requested(cluster, "restart", "kubelet", "--canary", value, "--group", value)
        assert arguments["groups"] == [expected, expected]
