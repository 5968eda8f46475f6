"""Rollouts by the real kfctl and coordinator, on a simulated cluster whose kubelets have set two zones."""

from collections.abc import Iterator

import pytest

from tests.bench import busy
from tests.bench.busy_site import Site, with_workers

IN_ORDER = [("w001", "w003"), ("w005",), ("w002", "w004"), ("w006",)]
AT_ONCE = ("--max-unavailable", "100%")


@pytest.fixture
def site() -> Iterator[Site]:
    with with_workers(6) as made:
        for number in range(1, 7):
            made.cluster.set_zone(f"w{number:03}", "odd" if number % 2 else "even")
        yield made


def worker_batches(site: Site, phase_name: str) -> list[tuple[str, ...]]:
    batches = [phase.batch or (phase.host,) for phase in site.state.phases if phase.name == phase_name]
    return [batch for batch in batches if batch[0].startswith("w")]


def test_an_upgrade_follows_its_plan_whatever_a_kubelet_claims_later_and_so_does_its_rollback(site: Site) -> None:
    plan = site.plan("upgrade", "apply", busy.NEW, *AT_ONCE)
    site.simulation.command("upgrade", "apply", busy.NEW, *AT_ONCE)
    site.cluster.set_zone("w006", "odd")
    site.simulation.command("operation", "abort", site.state.id)
    assert site.end("operation", "resume", site.state.id).status == "succeeded"
    assert worker_batches(site, "upgrade-nodes") == IN_ORDER
    assert [phase["title"] for phase in plan["phases"]] == [phase.title for phase in site.state.phases]

    site.cluster.set_zone("w006", "even")
    violations_before = site.cluster.zone_violations
    assert site.end("upgrade", "rollback", *AT_ONCE).status == "succeeded"
    assert (site.cluster.zone_violations, site.cluster.most_cordoned) == (violations_before, 2)


def test_a_worker_with_a_last_ready_pod_goes_after_the_other_zone(site: Site) -> None:
    database = site.deploy_on("w001", "w002")
    site.crash_pods(database, "w002")
    site.cluster.zone_violations = 0  # the deployment has cordoned nodes
    assert site.end("upgrade", "apply", busy.NEW, *AT_ONCE).status == "succeeded"
    assert worker_batches(site, "upgrade-nodes") == [("w003", "w005"), ("w002",), ("w004", "w006"), ("w001",)]
    assert site.cluster.zone_violations == 0


def test_selectors_choose_the_hosts_and_the_canaries(site: Site) -> None:
    for name, disk in (("w001", "hdd"), ("w002", "hdd"), ("w004", "ssd")):
        site.simulation.command("node", "label", name, f"disk={disk}")
        site.wait(30.0)
    state = site.end("restart", "kubelet", "-l", "disk", "--canary", "disk in (ssd,nvme)", *AT_ONCE)
    assert state.status == "succeeded"
    assert worker_batches(site, "restart") == [("w004",), ("w001",), ("w002",)]


@pytest.mark.parametrize("command", [("restart", "kubelet"), ("node", "reboot")])
def test_the_plan_warns_if_the_selector_leaves_out_every_canary(site: Site, command: tuple[str, ...]) -> None:
    site.simulation.command("node", "label", "w001", "disk=hdd")
    site.wait(30.0)
    with_canary = site.plan(*command, "-l", "disk=hdd", "--canary", "w001,w002")
    without_canary = site.plan(*command, "-l", "disk=hdd", "--canary", "w002")
    (warning,) = set(without_canary["warnings"]) - set(with_canary["warnings"])
    assert "w002" in warning


def test_the_judge_notices_a_batch_that_spans_zones_or_takes_a_whole_one(site: Site) -> None:
    site.cordon(["w001", "w003"], True)
    assert site.cluster.zone_violations == 0
    site.cordon(["w005", "w002"], True)
    assert site.cluster.zone_violations == 2
