import msgspec
import pytest
from kfctl.dashboard import rows
from kubefort.diagnosis.on_host import unhealthy
from kubefort.model.hosts import reasons
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.status import CertificateState, Check, Condition, Facts, Pending
from kubefort.model.reports import fixes
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import BackupOverview, Overview, SnapshotOverview
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots
from kubefort_coordinator.lifecycle.health.diagnosis.host_rows import host_state

from tests.support.kfctl.fixes import findings
from tests.support.kfctl.overviews import host, operation, overview, status_page


def summaries(seen: Overview) -> list[str]:
    return [f"{f.severity} {f.host}: {f.message}" for f in findings(seen)]


def test_single_vip_holder_is_healthy() -> None:
    seen = overview(host("cp1"), host("cp2", holder=True), host("cp3"))
    assert summaries(seen) == []
    assert "10.0.0.100, held by cp2" in status_page(seen)


def test_no_holder_and_two_holders_are_errors() -> None:
    assert summaries(overview(host("cp1"))) == ["error : no host holds the virtual IP 10.0.0.100"]
    both = overview(host("cp1", True), host("cp2", True), host("cp3"))
    assert summaries(both) == ["error : more than one host holds the virtual IP 10.0.0.100"]
    assert "cp1, cp2" in findings(both)[0].detail


def test_nothing_is_concluded_from_a_host_whose_vip_status_is_unknown() -> None:
    slow = host("cp1")
    assert slow.status is not None
    slow = msgspec.structs.replace(slow, status=msgspec.structs.replace(slow.status, vip={}, vip_unknown=True))
    seen = overview(slow, host("cp2"), host("cp3"))
    assert [(each.reason, each.severity) for each in findings(seen)] == [("HealthUnknown", "warning")]
    assert "holder unknown" in status_page(seen)
    assert summaries(overview(slow, host("cp2", holder=True), host("cp3"))) == []


def test_the_old_report_of_a_late_host_does_not_make_a_second_holder() -> None:
    late = ClusterHealth((Finding("HealthCheckPending", "late", "", (fixes.wait("wait"),), ("cp1",), "warning"),))
    seen = msgspec.structs.replace(overview(host("cp1", True), host("cp2", True), host("cp3")), health=late)
    assert [each.reason for each in findings(seen)] == ["HealthCheckPending"]


def test_a_missing_holder_is_no_error_without_vip_or_during_operation() -> None:
    assert summaries(overview(host("cp1"), vip=False)) == []
    assert summaries(overview(host("cp1"), operations=(operation(),))) == [
        "warning : no host holds the virtual IP 10.0.0.100"
    ]


@pytest.mark.parametrize("unreachable", [False, True])
def test_only_evidence_suggests_to_power_on_a_group_of_hosts(*, unreachable: bool) -> None:
    """After a change of leader, all agents are disconnected."""
    names = ("cp1", "cp2", "cp3", "w1", "w2")
    hosts = [msgspec.structs.replace(host(name), connected=False, unreachable=unreachable) for name in names]
    problems = findings(overview(*hosts, vip=False))
    to_power_on = [fix.host for problem in problems for fix in problem.fixes if fix.kind == "power-on"]
    assert to_power_on == (list(names) if unreachable else [])


def test_a_full_etcd_explains_the_unhealthy_components_but_not_a_dead_member() -> None:
    unhealthy_components = (Condition("etcd", False), Condition("kube-apiserver", False))
    hosts = [host(name, conditions=unhealthy_components) for name in ("cp1", "cp2", "cp3")]
    full = Finding("EtcdFull", "etcd is full", "", (fixes.kfctl("etcd", "defrag"),), ("cp1", "cp2"))
    problems = findings(msgspec.structs.replace(overview(*hosts, vip=False), health=ClusterHealth((full,))))
    assert {(problem.reason, problem.hosts) for problem in problems} == {
        ("EtcdFull", ("cp1", "cp2")),
        ("ComponentUnhealthy", ("cp3",)),
    }


def test_an_even_number_of_control_planes_is_a_warning() -> None:
    seen = overview(host("cp1"), host("cp2"), vip=False)
    assert summaries(seen) == ["warning : the cluster has 2 control-plane hosts"]


def test_missing_disk_is_named_and_nothing_suggests_a_restore() -> None:
    waiting = host(
        "cp1",
        missing_data=(MissingData("/var/lib/etcd", "/data", "Unmounted"),),
        pending=(Pending("", reasons.DATA_MISSING, ""),),
        converged=False,
        conditions=(Condition("etcd", False, log=("cannot fetch cluster info from peer urls",)),),
    )
    seen = overview(waiting, vip=False)
    assert [each.reason for each in findings(seen)] == ["DataMissing", "EtcdQuorumLost"]
    assert not [each for each in findings(seen) if "restore" in each.command or "rebuild" in each.command]
    assert "/data is not mounted" in status_page(seen)
    assert host_state(waiting, seen.time) == "NotReady"


def test_failed_preflight_check_quotes_its_hint() -> None:
    check = Check("Swap", "error", "swap is on", "swapoff -a")
    (found,) = findings(overview(host("w1", role="worker", preflight=(check,)), vip=False))
    assert (found.host, found.reason, found.subject) == ("w1", "PreflightFailed", "Swap")
    assert [each.arguments for each in found.fixes] == [()]
    assert '"swapoff -a"' in found.detail


def test_status_shows_only_first_line_of_long_cause() -> None:
    failed = operation("failed", phases=(), error="preflight found 1 error:\n  w1: [Swap] swap is on")
    seen = overview(host("cp1"), vip=False, operations=(failed,))
    assert "Join w1 failed (preflight found 1 error)\n" in status_page(seen) + "\n"
    assert "w1: [Swap]" in findings(seen)[0].detail


def test_agent_version_mismatch_is_a_warning() -> None:
    (found,) = findings(overview(host("cp1", version="8"), vip=False))
    assert (found.severity, found.host) == ("warning", "cp1")
    assert "version" in found.message


@pytest.mark.parametrize(
    ("connected", "command"),
    [(True, "kfctl logs etcd --host cp1 --tail 50"), (False, "on cp1: journalctl -u etcd -n 50")],
)
def test_unhealthy_component_finding_has_log_command(connected: bool, command: str) -> None:
    failing = host("cp1", conditions=(Condition("etcd", False, "no leader"),))
    failing = msgspec.structs.replace(failing, connected=connected, run_modes={"etcd": "systemd"})
    assert command in [each.command for each in findings(overview(failing, vip=False))]


@pytest.mark.parametrize(
    ("seen", "why"), [(40.0, "last seen 60s ago"), (0.0, "not seen since the coordinator started")]
)
def test_disconnected_agent_finding_has_last_seen_time(seen: float, why: str) -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, last_seen=seen)
    (found,) = findings(overview(gone, vip=False))
    assert (found.reason, found.detail) == ("AgentDisconnected", why)


def test_unreachable_host_is_distinguished_from_disconnected_agent() -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, last_seen=40.0, unreachable=True)
    (found,) = findings(overview(gone, vip=False))
    assert found.reason == "HostUnreachable"
    assert "power" in found.command


@pytest.mark.parametrize(
    ("until", "what", "why"),
    [(7300.0, ["paused for another 2h"], "«pending changes: /etc/a: is missing»"), (99.0, [], "")],
)
def test_a_paused_host_is_a_warning_with_the_time_left(until: float, what: list[str], why: str) -> None:
    differs = host(
        "w1",
        role="worker",
        converged=not what,
        pending=(Pending("file", "OutOfSync", "/etc/a: is missing"),) if what else (),
    )
    seen = overview(msgspec.structs.replace(differs, paused_until=until), vip=False)
    assert summaries(seen) == [f"warning w1: the host is {each}" for each in what]
    assert ("w1    worker  10.0.0.1  node   Paused" in status_page(seen)) == bool(what)
    assert [(found.detail, found.command) for found in findings(seen)] == [(why, "kfctl node unpause w1") for _ in what]


@pytest.mark.parametrize(
    ("behind", "age", "pending", "healthy", "expected"),
    [
        (0, 900, "Comparing", True, "Converging"),
        (0, 900, "Applying", True, "Converging"),
        (1, 59, "", True, "Converging"),
        (1, 59, "Applying", True, "Converging"),
        (1, 900, "Applying", True, "Converging"),
        (-1, 5, "Applying", True, "NotConverged"),
        (1, 61, "Comparing", True, "NotConverged"),
        (1, 61, "", True, "NotConverged"),
        (1, 5, "ReconcileFailed", True, "NotConverged"),
        (-1, 5, "", True, "NotConverged"),
        (0, 5, "ReconcileFailed", True, "NotConverged"),
        (0, 5, "OutOfSync", True, "NotConverged"),
        (0, 5, "Applying", False, "NotConverged"),
    ],
)
def test_a_healthy_host_that_takes_a_change_is_no_error(
    behind: int, age: float, pending: str, healthy: bool, expected: str
) -> None:
    lines = (Pending("", pending, "a snapshot"),) if pending else ()
    conditions = (Condition("kubelet", healthy),)
    one = host("w1", role="worker", converged=not pending, pending=lines, conditions=conditions)
    one = msgspec.structs.replace(one, generation=one.generation + behind, published=overview().time - age)
    found = {each.reason: each.severity for each in findings(overview(one, vip=False))}
    assert found[expected] == ("warning" if expected == "Converging" else "error")
    assert len(found) == (1 if healthy else 2)
    assert all(each.detail for each in findings(overview(one, vip=False)) if each.reason == expected)


@pytest.mark.parametrize(("pending", "expected"), [("Applying", "Converging"), ("ReconcileFailed", "NotConverged")])
def test_a_joining_host_downloads_before_it_has_components(pending: str, expected: str) -> None:
    one = host("w1", role="worker", converged=False, pending=(Pending("", pending, "an image"),), conditions=())
    found = findings(overview(msgspec.structs.replace(one, stage="prepared"), vip=False))
    assert [(each.reason, each.detail) for each in found] == [(expected, "«pending changes: an image»")]


@pytest.mark.parametrize("state", ["expired", "revoked"])
def test_expired_or_revoked_host_suggests_readmit(state: str) -> None:
    gone = msgspec.structs.replace(host("w1", role="worker"), connected=False, identity=state)
    (found,) = findings(overview(gone, vip=False))
    assert found.host == "w1"
    assert state in found.message
    assert [(each.kind, each.arguments) for each in found.fixes] == [("by-hand", ("kfctl", "node", "readmit", "w1"))]


def test_many_expired_hosts_get_a_command_each() -> None:
    names = [f"w{number}" for number in range(1, 6)]
    hosts = [msgspec.structs.replace(host(name, role="worker"), connected=False, identity="expired") for name in names]
    (finding,) = findings(overview(*hosts, vip=False))
    assert [fix.arguments for fix in finding.fixes] == [("kfctl", "node", "readmit", name) for name in names]


def test_failure_superseded_by_later_success_is_not_reported() -> None:
    earlier, later = operation("failed", created=1.0), operation("succeeded", id="op-2", created=2.0)
    superseded = operation("failed", created=1.0, superseded_by=later.id)
    assert summaries(overview(host("cp1"), vip=False, operations=(later, superseded))) == []
    same_title = overview(host("cp1"), vip=False, operations=(later, earlier))
    assert summaries(same_title) == ["error : Join w1 failed"]
    assert summaries(overview(host("cp1"), vip=False, operations=(earlier,))) == ["error : Join w1 failed"]


@pytest.mark.parametrize(
    ("component", "mode", "command"),
    [
        (
            "haproxy",
            "static-pod",
            "ls -t /var/log/pods/kube-system_haproxy-*/haproxy/*.log | head -n 1 | xargs -r tail -n 50",
        ),
        ("haproxy", "docker", "docker logs --tail 50 kubefort-haproxy"),
        ("haproxy", "systemd", "journalctl -u kubefort-haproxy -n 50"),
        ("etcd", "systemd", "journalctl -u etcd -n 50"),
    ],
)
def test_log_command_depends_on_run_mode(component: str, mode: str, command: str) -> None:
    found = unhealthy("w1", Condition(component, False, "refused", since=40.0), mode, 100.0, connected=False)
    assert (found.message, found.command) == (f"{component} is unhealthy for 60s", f"on w1: {command}")


LOST = "panic: tocommit(271) is out of range [lastIndex(0)]. Was the raft log corrupted, truncated, or lost?"


def etcds(*logs: str) -> Overview:
    """Build one member for each termination log. "" is a healthy member; "-" is running but unhealthy."""
    conditions = (Condition("etcd", not log, "it does not run", log=(log,) if len(log) > 1 else ()) for log in logs)
    return overview(*(host(f"cp{n + 1}", conditions=(each,)) for n, each in enumerate(conditions)), vip=False)


def test_crashed_component_finding_has_cause_and_fix() -> None:
    (found,) = findings(etcds("", LOST, ""))
    assert "entries are missing" in found.detail
    assert found.command.splitlines()[0] == "kfctl etcd rebuild cp2"
    (unknown,) = findings(etcds("", "who knows", ""))
    assert unknown.detail == "it does not run; «last log line: who knows»"


@pytest.mark.parametrize(
    ("logs", "what", "command"),
    [
        (("", LOST, ""), "", ""),
        (("-", LOST, "-"), "", ""),
        (("disk full", LOST, ""), "1 of 3 members running, 2 required", "repair etcd on cp1 first"),
        ((LOST, LOST, ""), "1 of 3 members running, 2 required", "kfctl restore"),
        ((LOST,), "0 of 1 members running, 1 required", "kfctl restore"),
    ],
)
def test_lost_quorum_suggests_repair_or_restore(logs: tuple[str, ...], what: str, command: str) -> None:
    found = [each for each in findings(etcds(*logs)) if "quorum" in each.message]
    assert bool(found) is bool(what)
    assert all(what in each.message and each.command.startswith(command) for each in found)


@pytest.mark.parametrize(("healthy", "down", "reported"), [(False, 2, True), (False, 1, False), (True, 2, False)])
def test_unreachable_majority_is_reported_as_lost_quorum(healthy: bool, down: int, reported: bool) -> None:
    overview = etcds("", "", "")
    first, *others = overview.hosts
    assert first.status is not None
    status = msgspec.structs.replace(first.status, conditions=(Condition("etcd", healthy, "no leader"),))
    off = [msgspec.structs.replace(each, connected=False, unreachable=True) for each in others[:down]]
    hosts = (msgspec.structs.replace(first, status=status), *off, *others[down:])
    found = [each for each in findings(msgspec.structs.replace(overview, hosts=hosts)) if "quorum" in each.message]
    harmless_first = [("power-on", (), False)] * 2 + [("run", ("kfctl", "restore", "--lost", "cp2,cp3"), True)]
    assert [[(fix.kind, fix.arguments, fix.destructive) for fix in each.fixes] for each in found] == [
        harmless_first
    ] * reported


@pytest.mark.parametrize(("time", "skew"), [(99.0 + 25, ""), (99.0 + 600, "10m ahead of"), (0.5, "98s behind")])
def test_clock_skew_is_reported(time: float, skew: str) -> None:
    found = findings(overview(host("cp1", facts=Facts("cp1", "m", "10.0.0.1", time=time)), vip=False))
    assert [f.message for f in found] == ([f"the clock is {skew} the coordinator's"] if skew else [])


def test_agent_warning_is_reported_with_its_fix() -> None:
    warning = Check("EtcdDisk", "warning", "the disk of etcd is slow")
    (found,) = findings(overview(host("cp1", warnings=(warning,)), vip=False))
    assert (found.severity, found.message) == ("warning", "the disk of etcd is slow")
    assert found.command.startswith("on cp1: iostat -x 5")


def test_lost_address_and_rejected_clone_have_fixes() -> None:
    facts = Facts("cp1", "m", "10.0.0.1", ("10.0.0.7",))
    seen = msgspec.structs.replace(
        host("cp1", facts=facts), refusal="another machine", refused_hint="put it back\nor reset it"
    )
    refused, lost = findings(overview(seen, vip=False))
    assert (refused.detail, refused.command) == ("another machine", "put it back\nor reset it")
    assert "address 10.0.0.1" in lost.message
    assert "kfctl address set cp1=10.0.0.7" in lost.command


def test_missing_verified_snapshot_is_a_warning() -> None:
    made = operation("succeeded", kind="bootstrap", ended=100.0)
    unverified = SnapshotOverview("a", 99.0, 0.0, 1, 1, 1, "v1.36.2")
    cp1 = host("cp1")
    assert summaries(overview(cp1, vip=False, operations=(made,), time=200.0)) == []
    seen = overview(
        cp1, vip=False, operations=(made,), time=2000.0, snapshots=(unverified,), backup=BackupOverview(1.0)
    )
    assert summaries(seen) == ["warning : no verified etcd snapshot exists"]
    assert "none yet" in status_page(seen)


def test_old_snapshot_is_a_warning_only_if_snapshots_are_scheduled() -> None:
    saved = SnapshotOverview("a", 100.0, 100.0, 1, 1, 1, "v1.36.2")
    fresh = overview(host("cp1"), vip=False, time=7300.0, snapshots=(saved,), backup=BackupOverview(1.0))
    assert summaries(fresh) == []
    assert "2h ago, verified" in status_page(fresh)
    old = msgspec.structs.replace(fresh, time=100.0 + 9 * 3600)
    assert summaries(old) == ["warning : the newest verified etcd snapshot is 9h old"]
    never = msgspec.structs.replace(Cluster("v1.36.2"), etcd_snapshots=EtcdSnapshots(interval_hours=0))
    assert summaries(msgspec.structs.replace(old, cluster=never)) == []


@pytest.mark.parametrize(
    ("diverged", "harmless"),
    [
        (("etcd",), []),
        (("etcd", "peers"), ["token"]),
        (("routes",), ["token"]),
        (("cluster", "routes"), ["token", "apply"]),
    ],
)
def test_diverged_host_is_synced_only_after_the_harmless_fixes(diverged: tuple[str, ...], harmless: list[str]) -> None:
    (finding,) = findings(overview(msgspec.structs.replace(host("cp1"), diverged=diverged), vip=False))
    *first, last = finding.fixes
    assert [fix.arguments[1] for fix in first if not fix.destructive] == harmless
    assert (last.arguments, last.destructive) == (("kfctl", "restore", "--sync", "cp1"), True)
    assert ", ".join(diverged) in finding.detail


@pytest.mark.parametrize(
    ("kind", "age", "late"), [("bootstrap", 60, False), ("bootstrap", 3600, True), ("adopt", 3600, True)]
)
def test_snapshot_and_backup_are_due_also_without_a_bootstrap_in_the_journal(kind: str, age: float, late: bool) -> None:
    created = msgspec.structs.replace(operation("succeeded"), kind=kind, ended=10_000.0 - age)
    seen = overview(host("cp1", True), operations=(created,), time=10_000.0)
    assert [each.reason for each in findings(seen)] == ["SnapshotMissing", "BackupMissing"] * late


def certificate(name: str, days: int) -> CertificateState:
    return CertificateState(name, "ca", "ca", 0.0, days * 86400.0)


def test_an_unfinished_rotation_does_not_hide_that_the_old_fleet_ca_expires() -> None:
    seen = overview(host("cp1"), vip=False, fleet_cas=(certificate("old", 100), certificate("new", 3650)))
    assert [each.reason for each in findings(seen)] == ["FleetCARotationUnfinished", "FleetCAExpiring"]


@pytest.mark.parametrize(("days", "warnings"), [(20, 2), (100, 1), (400, 0)])
def test_the_dashboard_marks_the_certificates_that_are_findings(days: int, warnings: int) -> None:
    cp1 = host("cp1", certificates=(certificate("apiserver", days),))
    seen = overview(cp1, vip=False, fleet_cas=(certificate("fleet-ca", days),))
    marked = [each for each in rows.certificates(seen.hosts, seen) if each["warnAfter"] < seen.time]
    assert len(marked) == len(findings(seen)) == warnings


@pytest.mark.parametrize(
    ("addresses", "network", "command"),
    [
        (("10.0.0.7", "10.0.0.100", "172.17.0.1"), "10.0.0.0/24", "kfctl address set w1=10.0.0.7"),
        (("10.0.0.7", "10.0.0.8"), "10.0.0.0/24", "kfctl address set w1=ADDRESS"),
        (("10.1.0.7", "10.244.0.1"), "10.1.0.0/24", "kfctl address set w1=10.1.0.7"),
    ],
)
def test_lost_address_names_the_command(addresses: tuple[str, ...], network: str, command: str) -> None:
    lost = host("w1", role="worker")
    assert lost.status is not None
    facts = msgspec.structs.replace(lost.status.facts, addresses=addresses, networks=(network,))
    lost = msgspec.structs.replace(lost, status=msgspec.structs.replace(lost.status, facts=facts))
    (found,) = (each for each in findings(overview(host("cp1", True), lost)) if each.reason == "AddressLost")
    assert (str(found.fixes[0]), found.fixes[0].kind) == (command, "by-hand" if "ADDRESS" in command else "run")
    assert ("kfctl address set --all" in found.command) == (network == "10.1.0.0/24")


@pytest.mark.parametrize(
    ("now_has", "command"),
    [
        pytest.param({"w1": (2,), "w2": (1,)}, "kfctl address set w1=10.0.0.2 w2=10.0.0.1", id="exchange"),
        pytest.param({"w1": (2,), "w2": (9,)}, "kfctl address set w1=10.0.0.2 w2=10.0.0.9", id="chain"),
        pytest.param(
            {"w1": (2,), "w2": (3,), "w3": (1,)}, "kfctl address set w1=10.0.0.2 w2=10.0.0.3 w3=10.0.0.1", id="ring"
        ),
        pytest.param({"w1": (2,), "w2": (2,)}, None, id="the owner still has it"),
        pytest.param({"w1": (2,), "w2": (8, 9)}, None, id="the owner has two new addresses"),
    ],
)
def test_hosts_with_each_others_addresses_get_one_command(
    now_has: dict[str, tuple[int, ...]], command: str | None
) -> None:
    workers = []
    for number, (name, last_bytes) in enumerate(now_has.items(), 1):
        worker = host(name, role="worker")
        assert worker.status is not None
        addresses = tuple(f"10.0.0.{last}" for last in last_bytes)
        facts = msgspec.structs.replace(worker.status.facts, addresses=addresses, networks=("10.0.0.0/24",))
        status = msgspec.structs.replace(worker.status, facts=facts)
        workers.append(msgspec.structs.replace(worker, address=f"10.0.0.{number}", status=status))
    lost = [finding for finding in findings(overview(*workers)) if finding.reason == "AddressLost"]
    runnable = {str(fix) for finding in lost for fix in finding.fixes if fix.kind == "run"}
    assert lost
    assert runnable == ({command} if command else set())


@pytest.mark.parametrize("moved", [True, False])
def test_host_that_has_not_found_a_moved_coordinator_is_told_to_reconnect(moved: bool) -> None:
    away = msgspec.structs.replace(host("w1", role="worker"), connected=False, last_seen=0.0, status=None)
    seen = msgspec.structs.replace(overview(host("cp1", True), away), address="10.0.0.7", moved=moved)
    assert any("kfctl address reconnect 10.0.0.7" in each.command for each in findings(seen)) == moved


def test_the_member_of_a_host_that_is_being_reset_does_not_count_in_the_quorum() -> None:
    removed = host("cp2", conditions=(Condition("etcd", False, log=("the member has been permanently removed",)),))
    remaining = host("cp1", conditions=(Condition("etcd", True),))
    seen = overview(remaining, msgspec.structs.replace(removed, stage="absent"), vip=False)
    assert "EtcdQuorumLost" not in [each.reason for each in findings(seen)]
