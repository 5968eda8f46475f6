"""The fixes of findings are data that can be run. The tests of the diagnosis check their own findings too."""

import ast
import re
from collections.abc import Iterator

import click
import pytest
from kubefort import findings as catalogue
from kubefort.findings import CATALOGUE
from kubefort.model.hosts.status import Condition
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import SIGNATURES
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Absence, HostOverview, HostPower, SnapshotOverview
from kubefort.model.settings.cluster import ComponentSettings
from msgspec.structs import replace

from tests.support.kfctl.fixes import faults, findings, parse, sent
from tests.support.kfctl.overviews import host, operation, overview, queried
from tests.support.paths import REPOSITORY

WORKER = host("w1", role="worker")
GONE = replace(WORKER, connected=False, unreachable=True)


def faults_of(found: Fixes) -> list[str]:
    return [*faults(Finding("HealthUnknown", "", "", found))]


def source_faults(source: str) -> Iterator[str]:
    """Check each kfctl command that the source gives to a function of `fixes`, and that each finding has fixes."""
    for call in (each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.Call)):
        name = ast.unparse(call.func) if isinstance(call.func, (ast.Name, ast.Attribute)) else ""
        if reported := re.fullmatch(r"findings\.([A-Z_]+)\.report", name):
            has_fixes = getattr(catalogue, reported[1]).fixes or "fixes" in (keyword.arg for keyword in call.keywords)
            if not has_fixes:
                yield f"line {call.lineno}: no fix"
        words = [str(each.value) if isinstance(each, ast.Constant) else "value" for each in call.args]
        words = {"fixes.kfctl": ["kfctl", *words], "fixes.by_hand": words[1:]}.get(name, words)
        if name.startswith("fixes.") and words[:1] == ["kfctl"]:
            if name != "fixes.by_hand" and any(word.isalpha() and word.isupper() for word in words):
                yield f"line {call.lineno}: placeholder"
            try:
                parse(words[1:])
            except click.UsageError as error:
                if "'value'" not in error.format_message():  # known only at run time
                    yield f"line {call.lineno}: {error.format_message()}"


def test_kfctl_accepts_every_fix_in_the_source() -> None:
    paths = (each for top in ("coordinator", "proto") for each in (REPOSITORY / top).rglob("*.py"))
    sources = {path: text for path in paths if "fixes." in (text := path.read_text()) or ".report(" in text}
    assert len(sources) > 20
    assert [f"{path}: {each}" for path, text in sources.items() for each in source_faults(text)] == []


@pytest.mark.parametrize(
    ("template", "right", "wrong"),
    [
        ("fixes.kfctl('etcd', %s)", "'defrag'", "'shrink'"),
        ("fixes.kfctl('node', 'unpause', %s)", "name", ""),
        ("fixes.kfctl('backup', %s)", "path", "'FILE'"),
        ("fixes.inspect('kfctl', 'restore', %s)", "'--dry-run'", "'--dry'"),
        ("fixes.by_hand('why', 'kfctl', %s, 'FILE')", "'backup'", "'back-up'"),
        ("findings.BACKUP_MISSING.report(%s)", "fixes=todo", ""),
        ("findings.%s.report()", "SNAPSHOT_MISSING", "BACKUP_MISSING"),
    ],
)
def test_a_wrong_fix_in_the_source_is_found(template: str, right: str, wrong: str) -> None:
    assert [len([*source_faults(template % each)]) for each in (right, wrong)] == [0, 1]


@pytest.mark.parametrize(
    "wrong",
    [
        (),
        (fixes.kfctl("node", "fence", "w1", destructive=True), fixes.kfctl("node", "unpause", "w1")),
        (fixes.kfctl("node", "unpause"),),
        (fixes.kfctl("backup", "FILE"),),
        (fixes.kfctl("node", "unpause", "{host}"),),
    ],
)
def test_a_broken_rule_is_found(wrong: Fixes) -> None:
    assert len(faults_of(wrong)) == 1


def test_the_fixes_of_crashes_and_checks_follow_the_rules() -> None:
    of_crashes = (fixes.filled(each.fixes, host="w1") for each in SIGNATURES)
    with_fixes = [declared for declared in CATALOGUE.values() if declared.fixes or declared.from_agent]
    of_checks = (declared.fixes_for("w1", parameter) for declared in with_fixes for parameter in ("/var", "a;b"))
    assert [fault for each in (*of_crashes, *of_checks) for fault in faults_of(each)] == []


@pytest.mark.parametrize("absence", [None, "Off", "HeldOff", "Fenced"])
def test_a_host_that_is_away_is_powered_on_first(absence: Absence | None) -> None:
    (found,) = findings(overview(replace(GONE, power=HostPower(absence, has_bmc=True)), vip=False))
    assert (found.fixes[0].kind, found.fixes[0].host) == ("power-on", "w1")
    assert all(each.destructive == ("fence" in each.arguments) for each in found.fixes)
    assert all(("DESTRUCTIVE" in str(each)) == each.destructive for each in found.fixes)


@pytest.mark.parametrize("absence", [None, "Off", "HeldOff", "Fenced"])
def test_only_a_person_powers_on_a_host_that_a_restore_has_left_out(absence: Absence | None) -> None:
    (found,) = findings(overview(replace(GONE, power=HostPower(absence, has_bmc=True), left_out=True), vip=False))
    assert [each.kind for each in found.fixes if not each.destructive] == ["by-hand"]


@pytest.mark.parametrize(("has_bmc", "kind"), [(True, "run"), (False, "by-hand")])
def test_only_a_person_can_finish_a_fence_without_a_bmc(has_bmc: bool, kind: str) -> None:
    power = HostPower("Fenced", has_bmc, record=PowerRecord(fence=Fence(pods_gone=False)))
    (found,) = findings(overview(replace(GONE, power=power), vip=False))
    assert [(each.kind, each.destructive) for each in found.fixes] == [(kind, True)]


@pytest.mark.parametrize("count", [5, 30])
@pytest.mark.parametrize("example", [GONE, replace(WORKER, paused_until=9e9)], ids=["gone", "paused"])
def test_a_finding_about_a_group_has_fixes_for_more_than_its_examples(example: HostOverview, count: int) -> None:
    names = [f"w{number:02}" for number in range(count)]
    seen = queried(overview(*(replace(example, name=name) for name in names), vip=False), NO_HOSTS)
    (found,) = sent(seen)
    assert [each.host or each.arguments[-1] for each in found.fixes] == names[: fixes.MAX_HOSTS]


def test_the_hint_of_a_failed_operation_is_never_a_command() -> None:
    failed = operation("failed", hint="run `kfctl status; reboot`")
    (found,) = findings(overview(host("cp1"), vip=False, operations=(failed,)))
    assert [(each.kind, each.arguments[2:]) for each in found.fixes] == [
        ("by-hand", ()),
        ("run", ("resume", "op-1")),
        ("run", ("abort", "op-1")),
    ]


@pytest.mark.parametrize(
    "etcd", [ComponentSettings(), ComponentSettings(extra_envs={"A": "b"}), ComponentSettings(patch={"spec": {}})]
)
def test_any_setting_may_be_what_stops_etcd(etcd: ComponentSettings) -> None:
    seen = overview(host("cp1", conditions=(Condition("etcd", False, log=("exit",)),)), vip=False)
    assert seen.cluster is not None
    found = findings(replace(seen, cluster=replace(seen.cluster, components={"etcd": etcd})))
    commands = [fix.arguments for each in found if each.reason == "EtcdQuorumLost" for fix in each.fixes]
    assert (("kfctl", "config", "edit") in commands) == (etcd != ComponentSettings())


def test_what_loses_etcd_data_is_destructive() -> None:
    lost = host("cp1", conditions=(Condition("etcd", False, log=("wal: file not found",)),))
    saved = SnapshotOverview("a", 99.0, 99.0, 1, 1, 1, "v1.36.2")
    found = findings(overview(lost, vip=False, snapshots=(saved,), data_problem="older data"), advice=True)
    of_data = (each for each in found if each.reason in ("EtcdDataUnexpected", "EtcdQuorumLost"))
    assert [(fix.arguments[1:], fix.destructive) for each in of_data for fix in each.fixes if fix.kind == "run"] == [
        (("restore", "--snapshot", "a", "--discard-current-data"), True),
        (("accept-data", "--etcd"), True),
        (("restore", "--snapshot", "a"), True),
    ]


def test_a_command_with_an_unsafe_name_is_left_to_a_person() -> None:
    assert [fixes.run("kubectl", "delete", name).kind for name in ("a", fixes.UNSAFE_NAME)] == ["run", "by-hand"]
