from __future__ import annotations

import msgspec
import pytest
from kfctl.output.diagnosis import findings, unhealthy
from kfctl.output.status import page
from kubefort.model.cluster import Cluster, EtcdSnapshots
from kubefort.model.overview import BackupOverview, Overview, SnapshotOverview
from kubefort.model.status import Check, Condition, Facts, Pending

from tests.support.kfctl.fake_coordinator import operation
from tests.support.kfctl.overviews import host, overview


def whats(seen: Overview) -> list[str]:
    return [f"{f.severity} {f.host}: {f.summary}" for f in findings(seen)]


def test_one_holder_of_the_virtual_ip_is_as_it_should_be() -> None:
    seen = overview(host("cp1"), host("cp2", holder=True), host("cp3"))
    assert whats(seen) == []
    assert "10.0.0.100, held by cp2" in page(seen)


def test_no_holder_and_two_holders_are_errors() -> None:
    assert whats(overview(host("cp1"))) == ["error : nobody holds the virtual IP 10.0.0.100"]
    both = overview(host("cp1", True), host("cp2", True), host("cp3"))
    assert whats(both) == ["error : more than one host holds the virtual IP 10.0.0.100"]
    assert "cp1, cp2 do" in findings(both)[0].detail


def test_without_a_virtual_ip_or_during_an_operation_nobody_needs_to_hold_it() -> None:
    assert whats(overview(host("cp1"), vip=False)) == []
    assert whats(overview(host("cp1"), operations=(operation(),))) == []


def test_an_even_number_of_control_planes_is_a_warning() -> None:
    seen = overview(host("cp1"), host("cp2"), vip=False)
    assert whats(seen) == ["warning : the cluster has 2 control-plane hosts"]


def test_failed_checks_carry_the_command_that_mends_them() -> None:
    check = Check("Swap", "error", "swap is on", "swapoff -a")
    (found,) = findings(overview(host("w1", role="worker", preflight=(check,)), vip=False))
    assert (found.host, found.summary, found.command) == ("w1", "preflight Swap: swap is on", "swapoff -a")


def test_a_long_report_is_doctors_and_its_first_line_the_statuss() -> None:
    failed = operation("failed", phases=(), error="preflight found 1 error:\n  w1: [Swap] swap is on")
    seen = overview(host("cp1"), vip=False, operations=(failed,))
    assert "Join w1 failed (preflight found 1 error)\n" in page(seen) + "\n"
    assert "w1: [Swap]" in findings(seen)[0].detail


def test_an_agent_of_another_version_is_a_warning() -> None:
    assert whats(overview(host("cp1", version="8"), vip=False)) == ["warning cp1: it runs another version of Kubefort"]


@pytest.mark.parametrize(
    ("connected", "command"),
    [(True, "kfctl logs etcd --host cp1 --tail 50"), (False, "on cp1: journalctl -u etcd -n 50")],
)
def test_a_component_that_is_not_well_says_where_its_log_is(connected: bool, command: str) -> None:
    sick = host("cp1", conditions=(Condition("etcd", False, "no leader"),))
    sick = msgspec.structs.replace(sick, connected=connected, run_modes={"etcd": "systemd"})
    assert command in [each.command for each in findings(overview(sick, vip=False))]


@pytest.mark.parametrize(("seen", "why"), [(40.0, "last seen 60 s ago"), (0.0, "it was never seen")])
def test_a_host_that_is_gone_says_since_when(seen: float, why: str) -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, last_seen=seen)
    (found,) = findings(overview(gone, vip=False))
    assert (found.summary, found.detail) == ("its agent is not connected", why)


def test_a_host_without_power_is_told_from_one_without_agent() -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, last_seen=40.0, unreachable=True)
    (found,) = findings(overview(gone, vip=False))
    assert found.summary == "the host does not answer"
    assert "power" in found.command


@pytest.mark.parametrize(
    ("until", "what", "why"),
    [(7300.0, ["paused for another 2 h"], "left as it is: /etc/a: is missing"), (99.0, [], "")],
)
def test_a_paused_host_is_a_warning_with_the_time_left(until: float, what: list[str], why: str) -> None:
    differs = host(
        "w1",
        role="worker",
        converged=not what,
        pending=(Pending("file", "OutOfSync", "/etc/a: is missing"),) if what else (),
    )
    seen = overview(msgspec.structs.replace(differs, paused_until=until), vip=False)
    assert whats(seen) == [f"warning w1: it is {each}" for each in what]
    assert ("w1    worker  10.0.0.1  node   paused" in page(seen)) == bool(what)
    assert [(found.detail, found.command) for found in findings(seen)] == [(why, "kfctl node unpause w1") for _ in what]


@pytest.mark.parametrize(("state", "what"), [("expired", "has ended"), ("revoked", "was revoked")])
def test_a_host_that_must_be_admitted_again_says_how(state: str, what: str) -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, identity=state)
    (found,) = findings(overview(gone, vip=False))
    assert (found.host, found.summary) == ("w1", f"its identity {what}")
    assert found.command.startswith("kfctl node readmit w1\non w1, as root: ")


def test_a_failure_that_was_mended_by_a_later_operation_is_no_finding() -> None:
    earlier, later = operation("failed", created=1.0), operation("succeeded", id="op-2", created=2.0)
    assert whats(overview(host("cp1"), vip=False, operations=(later, earlier))) == []
    assert whats(overview(host("cp1"), vip=False, operations=(earlier,))) == ["error : Join w1 failed"]


@pytest.mark.parametrize(
    ("component", "mode", "command"),
    [
        ("haproxy", "static-pod", "crictl logs --tail 50 $(crictl ps --all --latest --quiet --name haproxy)"),
        ("haproxy", "docker", "docker logs --tail 50 kubefort-haproxy"),
        ("haproxy", "systemd", "journalctl -u kubefort-haproxy -n 50"),
        ("etcd", "systemd", "journalctl -u etcd -n 50"),
    ],
)
def test_what_is_not_well_says_more_where_its_run_mode_has_it(component: str, mode: str, command: str) -> None:
    found = unhealthy("w1", Condition(component, False, "refused", since=40.0), mode, 100.0, connected=False)
    assert (found.summary, found.command) == (f"{component} is not well for 60 s", f"on w1: {command}")


LOST = "panic: tocommit(271) is out of range [lastIndex(0)]. Was the raft log corrupted, truncated, or lost?"


def etcds(*logs: str) -> Overview:
    """Members by their last words: "": well, "-": it runs, and is not well."""
    conditions = (Condition("etcd", not log, "it does not run", log=(log,) if len(log) > 1 else ()) for log in logs)
    return overview(*(host(f"cp{n + 1}", conditions=(each,)) for n, each in enumerate(conditions)), vip=False)


def test_a_component_that_ended_says_why_and_what_to_type() -> None:
    (found,) = findings(etcds("", LOST, ""))
    assert found.detail.startswith("its data lack entries that it had acknowledged")
    assert found.command.splitlines()[0] == "kfctl etcd rebuild cp2"
    (unknown,) = findings(etcds("", "who knows", ""))
    assert unknown.detail == "it does not run; it ended with: who knows"


@pytest.mark.parametrize(
    ("logs", "what", "command"),
    [
        (("", LOST, ""), "", ""),
        (("-", LOST, "-"), "", ""),
        (("disk full", LOST, ""), "1 of 3 members run, 2 are needed", "mend etcd on cp1 first"),
        ((LOST, LOST, ""), "1 of 3 members run, 2 are needed", "kfctl etcd restore"),
        ((LOST,), "0 of 1 members run, 1 are needed", "kfctl etcd restore"),
    ],
)
def test_without_a_quorum_it_is_said_what_to_mend_first(logs: tuple[str, ...], what: str, command: str) -> None:
    found = [each for each in findings(etcds(*logs)) if "quorum" in each.summary]
    assert bool(found) is bool(what)
    assert all(what in each.summary and each.command.startswith(command) for each in found)


@pytest.mark.parametrize(("time", "said"), [(99.0 + 25, ""), (99.0 + 600, "10 min ahead of"), (0.5, "98 s behind")])
def test_a_clock_that_is_off_is_named(time: float, said: str) -> None:
    found = findings(overview(host("cp1", facts=Facts("cp1", "m", "10.0.0.1", time=time)), vip=False))
    assert [f.summary for f in found] == ([f"its clock is {said} the coordinator's"] if said else [])


def test_what_will_soon_be_wrong_is_a_warning_with_what_to_type() -> None:
    warning = Check("EtcdDisk", "warning", "the disk of etcd is slow", "iostat -x 5")
    (found,) = findings(overview(host("cp1", warnings=(warning,)), vip=False))
    assert (found.severity, found.summary, found.command) == ("warning", "the disk of etcd is slow", "iostat -x 5")


def test_a_lost_address_and_a_refused_copy_say_the_way_out() -> None:
    facts = Facts("cp1", "m", "10.0.0.1", ("10.0.0.7",))
    seen = msgspec.structs.replace(
        host("cp1", facts=facts), refusal="another machine", refused_hint="put it back\nor reset it"
    )
    refused, lost = findings(overview(seen, vip=False))
    assert (refused.detail, refused.command) == ("another machine", "put it back\nor reset it")
    assert lost.summary == "it has lost its address 10.0.0.1"
    assert "give it 10.0.0.1" in lost.command


def test_a_cluster_without_a_good_snapshot_is_told_of_it() -> None:
    made = operation("succeeded", kind="bootstrap", ended=100.0)
    worthless = SnapshotOverview("a", 99.0, 0.0, 1, 1, 1, "v1.36.2")
    cp1 = host("cp1")
    assert whats(overview(cp1, vip=False, operations=(made,), time=200.0)) == []
    seen = overview(cp1, vip=False, operations=(made,), time=2000.0, snapshots=(worthless,), backup=BackupOverview(1.0))
    assert whats(seen) == ["warning : there is no checked snapshot of etcd"]
    assert "none yet" in page(seen)


def test_an_old_snapshot_is_a_warning_where_newer_ones_are_due() -> None:
    saved = SnapshotOverview("a", 100.0, 100.0, 1, 1, 1, "v1.36.2")
    fresh = overview(host("cp1"), vip=False, time=7300.0, snapshots=(saved,), backup=BackupOverview(1.0))
    assert whats(fresh) == []
    assert "2 h ago, checked" in page(fresh)
    old = msgspec.structs.replace(fresh, time=100.0 + 9 * 3600)
    assert whats(old) == ["warning : the newest checked snapshot of etcd is 9 h old"]
    never = msgspec.structs.replace(Cluster("v1.36.2"), etcd_snapshots=EtcdSnapshots(interval_hours=0))
    assert whats(msgspec.structs.replace(old, cluster=never)) == []


def test_a_host_that_a_restored_record_does_not_know_any_more_is_named_with_the_way_out() -> None:
    (found,) = findings(overview(msgspec.structs.replace(host("cp1"), diverged=("etcd", "peers")), vip=False))
    assert (found.summary, found.command) == (
        "it was changed after this record was made",
        "kfctl coordinator force-sync cp1",
    )
    assert "etcd, peers" in found.detail
