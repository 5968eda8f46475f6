"""The requests and the output of `kfctl upgrade`, `kfctl node` and `kfctl operation pause`."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kfctl.actions.upgrades.upgrade import targets, tree
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.operations.operation import (
    DrainSettings,
    EtcdStep,
    GateSettings,
    Loss,
    NodeArguments,
    PhaseState,
    Plan,
    UpgradeArguments,
    UpgradePlanArguments,
)
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse

from tests.explore.bundles import bundle
from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation


def host(name: str, role: str = "control-plane", stage: str = "node", version: str = "v1.35.6") -> HostOverview:
    return HostOverview(name, role, "10.0.0.1", stage, 1, name != "away", kubernetes_version=version)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def overview(fake: FakeCoordinator) -> None:
    hosts = (host("cp1"), host("w1", "worker"), host("new", "worker", "enrolled"))
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.35.6"), hosts)
    fake.states = [operation("succeeded", kind="upgrade", created=10.0, ended=100.0, warnings=("mind the gap",))]


def asked(fake: FakeCoordinator) -> UpgradeArguments:
    request = fake.requests("StartOperation")[-1]
    assert request.kind == "upgrade"
    return document.decode(request.arguments, UpgradeArguments, "arguments")


def test_plan_requests_dry_run_and_lists_hosts(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("upgrade", "plan", "1.36.2", "--max-unavailable", "25%")
    assert result.exit_code == 3
    assert asked(fake) == UpgradeArguments("v1.36.2", max_unavailable="25%")
    assert fake.requests("StartOperation")[0].dry_run
    for words in (
        "cp1   control-plane  v1.35.6  v1.36.2",
        "1. Check w1",
        "Warning: mind the gap.",
        "Nothing was changed",
        ": --max-unavailable\n",
    ):
        assert words in result.output
    assert "new" not in result.output.split()


def test_a_plan_for_a_large_fleet_is_shortened_except_as_json(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    hosts = (host("cp1"), *(host(f"w{i}", "worker") for i in range(300)), host("old", "worker", version="v1.35.1"))
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.35.6"), hosts)
    phases = tuple(PhaseState(each.name, f"Upgrade {each.name}") for each in hosts)
    fake.states = [msgspec.structs.replace(fake.states[0], phases=phases)]
    output = kfctl("upgrade", "plan", "v1.36.2").output
    assert len(output.splitlines()) < 60
    for words in ("w0 and 299 more", "v1.35.1", "257 more steps", "302. Upgrade old", "mind the gap"):
        assert words in output
    whole = json.loads(kfctl("upgrade", "plan", "v1.36.2", "-o", "json").output)
    assert len(whole["hosts"]) == len(whole["phases"]) == 302


def test_a_plan_as_json(kfctl: Kfctl) -> None:
    result = json.loads(kfctl("upgrade", "plan", "v1.36.2", "-o", "json").output)
    assert result["hosts"][1] == {"host": "w1", "role": "worker", "from": "v1.35.6", "to": "v1.36.2"}
    assert result["phases"][0] == {"title": "Check w1", "host": "", "lastTook": 0.0}


def test_plan_without_version_lists_targets(kfctl: Kfctl) -> None:
    result = kfctl("upgrade", "plan")
    assert result.exit_code == 3
    assert "v1.36.2: kfctl upgrade plan v1.36.2" in result.output


def test_plan_for_current_version_has_nothing_to_do(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("upgrade", "plan", "v1.35.6")
    assert (result.exit_code, fake.requests("StartOperation")) == (0, [])
    assert "already" in result.output


def test_only_newer_bundles_are_targets() -> None:
    found = targets(parse("v1.35.6"), ["v1.37.0", "v1.36.2", "v1.35.6", "v1.35.7", "v1.29.4"])
    assert [version for version, _ in found] == ["v1.35.7", "v1.36.2", "v1.37.0"]
    assert [bool(why) for _, why in found] == [False, False, True]


def test_apply_adds_the_bundle_and_follows(kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path) -> None:
    result = kfctl(
        "upgrade",
        "apply",
        "v1.36.2",
        "--bundle",
        str(bundle(tmp_path)),
        "--drain-timeout",
        "90s",
        "--on-drain-timeout",
        "delete",
    )
    assert result.exit_code == 0, result.output
    assert fake.requests("AddBundle")[0].directory == str(tmp_path)
    assert asked(fake).drain == DrainSettings(90.0, "delete")
    assert "warning: mind the gap" in result.output
    assert "v1.36.2 (90s)" in result.output


def test_apply_reports_rejection_and_hint(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.failures["StartOperation"] = Refused("one minor at a time", "take v1.36 first")
    result = kfctl("upgrade", "apply", "v1.37.0")
    assert result.exit_code == 1
    assert "one minor at a time" in result.output
    assert "take v1.36 first" in result.output


def test_apply_dry_run_starts_nothing(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("upgrade", "apply", "v1.36.2", "--dry-run").exit_code == 0
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]


@pytest.mark.parametrize("wrong", [("upgrade", "apply", "latest"), ("upgrade", "plan", "1.36.")])
def test_invalid_version_is_rejected(kfctl: Kfctl, wrong: tuple[str, ...]) -> None:
    result = kfctl(*wrong)
    assert result.exit_code == 1
    assert "not a Kubernetes version" in result.output


def test_rollout_flags_are_sent(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    words = "--canary b-2 --soak 1h --group b-*,a-2 --window 22:00-04:00 --ignore-gates pods --on-unreachable skip"
    assert kfctl("upgrade", "apply", "v1.36.2", *words.split()).exit_code == 0
    wanted = asked(fake)
    assert wanted.groups == (("b-2",), ("b-*", "a-2"))
    assert wanted.skip_unreachable
    assert wanted.gate == GateSettings(soak_s=3600.0, ignored=("pods",), windows=("22:00-04:00",))


@pytest.mark.parametrize(
    ("words", "result"),
    [(("--ignore-gates", "weather"), "--ignore-gates: weather")],
)
def test_invalid_rollout_flags_are_rejected(kfctl: Kfctl, words: tuple[str, ...], result: str) -> None:
    assert result in kfctl("upgrade", "apply", "v1.36.2", *words).output


def test_plan_shows_durations_of_previous_upgrade(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    hosts = (host("cp1"), host("w1", "worker"))
    fake.overview = Overview("9.9.9", 9.0, Cluster("v1.35.6"), hosts, (operation("succeeded", kind="upgrade"),))
    result = kfctl("upgrade", "plan", "v1.36.2").output
    assert "1. Check w1 (2s)" in result
    assert "duration: 2s" in result


def test_the_coordinator_plans_a_multi_minor_upgrade(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.plan = Plan((*fake.states, operation("queued", "upgrade-2", "upgrade", title="Upgrade to v1.37.1")))
    planned = kfctl("upgrade", "apply", "v1.37.1", "--multi-minor", "--dry-run").output
    assert "Upgrade to v1.37.1" in planned
    assert "kfctl upgrade apply v1.37.1 --multi-minor" in planned
    assert kfctl("upgrade", "apply", "v1.37.1", "--multi-minor").exit_code == 0
    sent = [
        (request.kind, document.decode(request.arguments, UpgradeArguments, "arguments"), request.dry_run)
        for request in fake.requests("StartPlan")
    ]
    assert sent == [("multi-minor-upgrade", UpgradeArguments("v1.37.1"), dry_run) for dry_run in (True, True, False)]
    assert fake.requests("StartOperation") == []


@pytest.mark.parametrize("status", ["queued", "aborted"])
def test_resume_ignores_an_upgrade_that_has_not_started(kfctl: Kfctl, fake: FakeCoordinator, status: str) -> None:
    later = operation(status, "upgrade-2", "upgrade", phases=(), created=2.0, after="upgrade-1")
    fake.overview = Overview("9.9.9", 9.0, operations=(operation("paused", "upgrade-1", "upgrade"), later))
    assert kfctl("operation", "resume").exit_code == 0
    assert [request.id for request in fake.requests("ResumeOperation")] == ["upgrade-1"]


def test_preflight_errors_are_ignored_by_name(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("upgrade", "apply", "v1.36.2", "--ignore-preflight-errors=Mem,DiskSpace").exit_code == 0
    assert asked(fake).ignored_checks == ("Mem", "DiskSpace")


def test_rollback_requests_previous_version(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert "never upgraded" in kfctl("upgrade", "rollback").output
    hosts = (host("cp1", version="v1.36.2"),)
    fake.overview = Overview("9.9.9", 9.0, Cluster("v1.36.2"), hosts, previous_version="v1.35.6")
    assert "run: kfctl upgrade rollback" in kfctl("upgrade", "rollback", "--dry-run").output
    fake.asked.clear()
    assert "now at v1.35.6" in kfctl("upgrade", "rollback").output
    assert (asked(fake).version, asked(fake).rollback) == ("v1.35.6", True)


@pytest.mark.parametrize(
    ("verb", "statuses", "chosen"),
    [
        ("pause", ("failed", "running", "queued"), ["op-1"]),
        ("pause", ("running", "running"), []),
        ("pause", ("paused",), []),
        ("abort", ("failed", "running"), ["op-1"]),
        ("abort", ("paused", "succeeded"), ["op-0"]),
        ("resume", ("aborted", "paused", "running"), ["op-1"]),
        ("resume", ("aborted", "succeeded"), ["op-0"]),
        ("resume", ("failed", "paused"), []),
    ],
)
def test_without_an_id_only_an_unambiguous_operation_is_chosen(
    kfctl: Kfctl, fake: FakeCoordinator, verb: str, statuses: tuple[str, ...], chosen: list[str]
) -> None:
    operations = tuple(operation(status, f"op-{number}") for number, status in enumerate(statuses))
    fake.overview = Overview("9.9.9", 9.0, operations=(*operations, operation("failed", "old", superseded_by="op-0")))
    assert kfctl("operation", verb).exit_code == (0 if chosen else 1)
    assert [each.id for each in (*fake.requests("AbortOperation"), *fake.requests("ResumeOperation"))] == chosen


def test_status_shows_phases_and_host_versions(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    hosts = (host("cp1", version="v1.36.2"), host("w1", "worker"))
    upgrade = operation("running", kind="upgrade", title="Upgrade to v1.36.2")
    fake.overview = Overview("9.9.9", 43.0, Cluster("v1.36.2"), hosts, (operation("failed"), upgrade))
    result = kfctl("upgrade", "status").output
    assert "cp1   control-plane  v1.36.2" in result
    assert "✔ Check w1 (2s)" in result
    assert "▶ Prepare w1 (for 40s)\n      waiting for w1 to import images" in result


def test_status_follows_the_newest_upgrade(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = Overview("9.9.9", 9.0, operations=(operation(), operation("running", "upgrade-2", "upgrade")))
    assert kfctl("upgrade", "status", "--watch").exit_code == 0
    assert [request.id for request in fake.requests("WatchOperation")] == ["upgrade-2"]


def test_tree_of_failed_upgrade_shows_error_and_hint() -> None:
    phases = (PhaseState("a", "Do a", "failed", started=1.0, ended=2.0), PhaseState("b", "Do b"))
    result = tree(operation("failed", phases=phases, error="no quorum", hint="add one"), 9.0)
    assert result.splitlines()[1:] == ["  ✘ Do a (1s)", "  · Do b", "no quorum", "add one"]


def test_status_without_any_upgrade(kfctl: Kfctl) -> None:
    assert "never upgraded" in kfctl("upgrade", "status").output
    assert json.loads(kfctl("upgrade", "status", "-o", "json").output)["operation"] is None


@pytest.mark.parametrize(
    ("words", "kind", "settings"),
    [
        (("cordon", "w1"), "cordon", DrainSettings()),
        (("uncordon", "w1"), "uncordon", DrainSettings()),
        (
            ("drain", "w1", "--delete-emptydir-data", "--on-drain-timeout", "ignore"),
            "drain",
            DrainSettings(600.0, "ignore", True),
        ),
    ],
)
def test_node_commands_send_drain_settings(
    kfctl: Kfctl, fake: FakeCoordinator, words: tuple[str, ...], kind: str, settings: DrainSettings
) -> None:
    assert kfctl("node", *words).exit_code == 0
    request = fake.requests("StartOperation")[-1]
    assert request.kind == kind
    assert document.decode(request.arguments, NodeArguments, "arguments") == NodeArguments("w1", settings)


def test_pause_is_an_abort_that_waits_for_the_phase(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("operation", "pause", "op-1").exit_code == 0
    assert [(r.id, r.pause) for r in fake.requests("AbortOperation")] == [("op-1", True)]


@pytest.mark.parametrize(("version", "downloads"), [("v1.36.3", True), ("v1.36.2", False), ("v1.37.0", False)])
def test_apply_downloads_a_missing_bundle_for_an_allowed_upgrade(
    kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, downloads: bool
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    for name in ("COORDINATOR", "RUN"):
        monkeypatch.setattr(f"kubefort.system.paths.{name}", tmp_path)
    result = kfctl("upgrade", "apply", version, "--binaries-url=http://127.0.0.1:9")
    assert (f"kfctl bundle create {version}" in result.stderr, not fake.requests("StartOperation")) == (downloads,) * 2


def test_drift_plan_counts_the_unknown_hosts_that_it_does_not_list(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.35.6"), tuple(host(f"w{i}", "worker") for i in range(50)))
    *listed, last = kfctl("plan").output.splitlines()
    assert (len(listed), "30 more" in last) == (20, True)
    assert len(json.loads(kfctl("plan", "-o", "json").output)["unknown"]) == 50


MINOR, PATCH = (EtcdStep(old, "3.6.13", "v1.36.2", "v1.36.2", old == "3.6.8") for old in ("3.5.26", "3.6.8"))


def test_the_plan_names_the_steps_of_etcd(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.versions, fake.etcd_versions = ["v1.35.6", "v1.36.2"], {"v1.35.6": MINOR.old}
    later = operation("queued", "upgrade-2", "upgrade")
    fake.plan = Plan((*fake.states, later), warnings=("an omitted gate",), etcd_steps=(MINOR,))
    planned = kfctl("upgrade", "plan", "v1.36.2").output
    assert (str(MINOR) in planned, "an omitted gate" in planned, "--multi-minor" in planned) == (True, True, False)
    (step,) = json.loads(kfctl("upgrade", "plan", "v1.36.2", "-o", "json").stdout)["etcdSteps"]
    assert (step["old"], step["new"], step["reversible"], step["missing"]) == (MINOR.old, MINOR.new, False, False)


@pytest.mark.parametrize(
    ("step", "answer", "flags", "started"),
    [
        (MINOR, "", (), []),
        (MINOR, "n\n", ("--multi-minor",), []),
        (MINOR, "y\n", (), [((str(MINOR),), False)]),
        (MINOR, "", ("--yes",), [((), True)]),
        (PATCH, "", (), [((), False)]),
    ],
)
def test_steps_of_etcd_are_shown_and_confirmed(
    kfctl: Kfctl, fake: FakeCoordinator, step: EtcdStep, answer: str, flags: tuple[str, ...], started: list[object]
) -> None:
    fake.versions, fake.etcd_versions = ["v1.35.6", "v1.36.2"], {"v1.35.6": step.old}
    fake.plan = Plan(tuple(fake.states), etcd_steps=(step,))
    result = kfctl("upgrade", "apply", "v1.36.2", *flags, input=answer)
    sent = [document.decode(e.arguments, UpgradePlanArguments, "") for e in fake.requests("StartPlan") if not e.dry_run]
    assert ([(each.confirmed, each.yes) for each in sent], result.exit_code) == (started, 0 if started else 1)
    assert (str(step) in result.output, fake.requests("StartOperation")) == (True, [])


def test_upgrade_of_only_etcd_asks(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("upgrade", "apply", "v1.36.2", "--component=etcd", input="").exit_code == 1
    assert [each.dry_run for each in fake.requests("StartOperation")] == [True]


def test_unknown_fields_of_a_response_are_ignored(kfctl: Kfctl, fake: Any) -> None:
    cluster = {"kubernetesVersion": "v1.35.6", "components": {"etcd": {"extraArgs": {"a": "b"}, "future": 1}}}
    state = json.loads(document.encode(fake.states[0]))
    fake.states = [{**state, "future": [1], "phases": [{**each, "future": {}} for each in state["phases"]]}]
    result = kfctl("restart", "kubelet")
    assert result.exit_code == 0, result.output
    overview = json.loads(document.encode(Overview("9.9.9", 9.0))) | {"cluster": cluster}
    found = document.decode_response(document.encode(overview), Overview, "it").cluster
    assert found is not None
    assert found.component("etcd").extra_args == {"a": "b"}
    data = document.encode(cluster)
    with pytest.raises(InvalidInput):
        document.decode(data, Cluster, "it")
    with pytest.raises(InvalidInput):
        document.decode_response(b'{"kubernetesVersion": 1, "future": 1}', Cluster, "it")


def test_a_rollback_with_yes_still_lists_its_losses(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    hosts = (host("cp1", version="v1.36.2"),)
    fake.overview = Overview("9.9.9", 9.0, Cluster("v1.36.2"), hosts, previous_version="v1.35.6")
    fake.states = [operation("succeeded", kind="upgrade", losses=(Loss("data", "newer fields"),))]
    result = kfctl("upgrade", "rollback", "--yes")
    assert (result.exit_code, result.stderr.count("newer fields")) == (0, 1)
