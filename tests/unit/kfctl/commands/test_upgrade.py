"""The requests and the output of `kfctl upgrade`, `kfctl node` and `kfctl operation pause`."""

import json

import pytest
from kfctl.actions.operation import only_candidate
from kfctl.actions.upgrades.upgrade import print_plan, targets, tree
from kfctl.output.formatting import duration
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import (
    DrainSettings,
    GateSettings,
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
from tests.support.kfctl import calls
from tests.support.kfctl.bundles import WITH_ETCD_STEP, run_added_bundles
from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.overviews import operation


def host(name: str, role: str = "control-plane", stage: str = "node", version: str = "v1.35.6") -> HostOverview:
    return HostOverview(name, role, "10.0.0.1", stage, 1, name != "away", kubernetes_version=version)  # type: ignore[arg-type]


def versions(cluster):
    return {host.running["kubelet"].release for host in cluster.hosts}


def test_plan_requests_dry_run_and_lists_hosts(cluster):
    cluster.join("new", preflight=(Check("Swap", "error", "swap is on"),))
    cluster.finish("join")
    cluster.abort("join")
    requests = calls.record(cluster, "StartOperation")
    result = cluster.kfctl("upgrade plan 1.36.2 --max-unavailable 25%")
    assert (result.exit_code, calls.started(cluster)) == (3, ["join"])
    wanted = UpgradeArguments("v1.36.2", max_unavailable="25%")
    assert [document.decode(request.arguments, UpgradeArguments, "the request") for request in requests] == [wanted]
    planned = cluster.start("upgrade", wanted, dry_run=True)
    for words in (
        "cp1   control-plane  v1.35.6  v1.36.2",
        f"1. {planned.phases[0].title}",
        f"Warning: {planned.warnings[0]}.",
        "Nothing was changed",
        ": --max-unavailable\n",
    ):
        assert words in result.output
    assert "\nnew " not in result.output


def test_a_plan_for_a_large_fleet_is_shortened_except_as_json(capsys):
    hosts = (host("cp1"), *(host(f"w{i}", "worker") for i in range(300)), host("old", "worker", version="v1.35.1"))
    overview = Overview("9.9.9", 1000.0, Cluster("v1.35.6"), hosts)
    phases = tuple(PhaseState(each.name, f"Upgrade {each.name}") for each in hosts)
    plan = Plan((operation(kind="upgrade", phases=phases, warnings=("mind the gap",)),))
    print_plan(overview, UpgradeArguments("v1.36.2"), plan, "text")
    output = capsys.readouterr().out
    assert len(output.splitlines()) < 60
    for words in ("w0 and 299 more", "v1.35.1", "257 more steps", "302. Upgrade old", "mind the gap"):
        assert words in output
    print_plan(overview, UpgradeArguments("v1.36.2"), plan, "json")
    whole = json.loads(capsys.readouterr().out)
    assert len(whole["hosts"]) == len(whole["phases"]) == 302


def test_a_plan_as_json(cluster):
    result = json.loads(cluster.kfctl("upgrade plan v1.36.2 -o json").stdout)
    first = cluster.start("upgrade", UpgradeArguments("v1.36.2"), dry_run=True).phases[0]
    assert result["hosts"][1] == {"host": "w1", "role": "worker", "from": "v1.35.6", "to": "v1.36.2"}
    assert result["phases"][0] == {"title": first.title, "host": "", "lastTook": 0.0}


def test_plan_without_version_lists_targets(cluster):
    result = cluster.kfctl("upgrade plan")
    assert result.exit_code == 3
    assert "v1.36.2: kfctl upgrade plan v1.36.2" in result.output


def test_plan_for_current_version_has_nothing_to_do(cluster):
    requests = calls.record(cluster, "StartOperation")
    result = cluster.kfctl("upgrade plan v1.35.6")
    assert (result.exit_code, requests) == (0, [])
    assert "already" in result.output


def test_only_newer_bundles_are_targets() -> None:
    found = targets(parse("v1.35.6"), ["v1.37.0", "v1.36.2", "v1.35.6", "v1.35.7", "v1.29.4"])
    assert [version for version, _ in found] == ["v1.35.7", "v1.36.2", "v1.37.0"]
    assert [bool(why) for _, why in found] == [False, False, True]


def test_apply_adds_the_bundle_and_follows(cluster, tmp_path):
    run_added_bundles(cluster)
    flags = f"--bundle {bundle(tmp_path, 'v1.36.3')} --drain-timeout 90s --on-drain-timeout delete"
    result = cluster.kfctl_on("coordinator", f"upgrade apply v1.36.3 {flags}")
    assert (result.exit_code, versions(cluster)) == (0, {"v1.36.3"}), result.output
    assert calls.stored_arguments(cluster).drain == DrainSettings(90.0, "delete")
    upgrade = cluster.operation("upgrade")
    assert f"warning: {upgrade.warnings[0]}" in result.output
    assert f"v1.36.3 ({duration(upgrade.ended - upgrade.created)})" in result.output


def test_apply_reports_rejection_and_hint(cluster):
    with pytest.raises(KubefortError) as refusal:
        cluster.start("upgrade", UpgradeArguments("v1.37.0"))
    result = cluster.kfctl("upgrade apply v1.37.0")
    assert result.exit_code == 1
    assert result.stderr == f"error: {refusal.value.message}\n  {refusal.value.hint}\n"


def test_apply_dry_run_starts_nothing(cluster):
    result = cluster.kfctl("upgrade apply v1.36.2 --dry-run")
    assert (result.exit_code, "Steps:" in result.stdout, calls.started(cluster)) == (0, True, [])


def test_invalid_version_is_rejected(cluster):
    for line in ("upgrade apply latest", "upgrade plan 1.36."):
        result = cluster.kfctl(line)
        assert result.exit_code == 1
        assert "not a Kubernetes version" in result.output


def test_rollout_flags_are_sent(cluster):
    words = "--canary w2 --soak 1h --group w*,w1 --window 22:00-04:00 --ignore-gates pods --on-unreachable skip"
    requests = calls.record(cluster, "StartOperation")
    cluster.kfctl(f"upgrade apply v1.36.2 {words} --timeout=1s")
    assert calls.started(cluster) == ["upgrade"]
    wanted = document.decode(requests[-1].arguments, UpgradeArguments, "the request")
    assert wanted.groups == (("w2",), ("w*", "w1"))
    assert wanted.skip_unreachable
    assert wanted.gate == GateSettings(soak_s=3600.0, ignored=("pods",), windows=("22:00-04:00",))


@pytest.mark.parametrize(
    ("words", "result"),
    [(("--ignore-gates", "weather"), "--ignore-gates: weather")],
)
def test_invalid_rollout_flags_are_rejected(kfctl: Kfctl, words: tuple[str, ...], result: str) -> None:
    assert result in kfctl("upgrade", "apply", "v1.36.2", *words).output


def test_plan_shows_durations_of_previous_upgrade(capsys):
    earlier = operation("succeeded", kind="upgrade")
    overview = Overview("9.9.9", 9.0, Cluster("v1.35.6"), (host("cp1"), host("w1", "worker")), (earlier,))
    print_plan(overview, UpgradeArguments("v1.36.2"), Plan((operation(kind="upgrade"),)), "text")
    result = capsys.readouterr().out
    assert "1. Check w1 (2s)" in result
    assert "duration: 2s" in result


def test_the_coordinator_plans_a_multi_minor_upgrade(simulate):
    cluster = simulate(1, 0, releases=dict.fromkeys(("v1.35.6", "v1.36.2", "v1.37.1"), "3.6.13"))
    planned = cluster.kfctl("upgrade apply v1.37.1 --multi-minor --dry-run").output
    assert "Upgrade to v1.37.1" in planned
    assert "kfctl upgrade apply v1.37.1 --multi-minor" in planned
    assert calls.started(cluster) == []
    assert cluster.kfctl("upgrade apply v1.37.1 --multi-minor").exit_code == 0
    assert (calls.started(cluster), versions(cluster)) == (["upgrade", "upgrade"], {"v1.37.1"})


@pytest.mark.parametrize("status", ["queued", "aborted"])
def test_resume_ignores_an_upgrade_that_has_not_started(status):
    later = operation(status, "upgrade-2", "upgrade", phases=(), created=2.0, after="upgrade-1")
    assert only_candidate((operation("paused", "upgrade-1", "upgrade"), later), "resume") == "upgrade-1"


def test_preflight_errors_are_ignored_by_name(cluster):
    cluster.kfctl("upgrade apply v1.36.2 --ignore-preflight-errors=Mem,DiskSpace --timeout=1s")
    assert calls.stored_arguments(cluster, "upgrade").ignored_checks == ("Mem", "DiskSpace")


def test_rollback_requests_previous_version_and_lists_its_losses_with_yes(simulate):
    cluster = simulate(1, 0)
    assert "never upgraded" in cluster.kfctl("upgrade rollback").output
    cluster.run("upgrade", UpgradeArguments("v1.36.2"))
    planned = cluster.kfctl("upgrade rollback --dry-run").output
    assert "run: kfctl upgrade rollback" in planned
    assert "Estimated duration" in planned
    assert versions(cluster) == {"v1.36.2"}
    result = cluster.kfctl("upgrade rollback --yes")
    assert (result.exit_code, result.stderr.count("drops object fields")) == (0, 1)
    assert "now at v1.35.6" in result.output
    assert (versions(cluster), calls.stored_arguments(cluster).rollback) == ({"v1.35.6"}, True)


@pytest.mark.parametrize(
    ("verb", "statuses", "chosen"),
    [
        ("pause", ("failed", "running", "queued"), "op-1"),
        ("pause", ("running", "running"), None),
        ("pause", ("paused",), None),
        ("abort", ("failed", "running"), "op-1"),
        ("abort", ("paused", "succeeded"), "op-0"),
        ("resume", ("aborted", "paused", "running"), "op-1"),
        ("resume", ("aborted", "succeeded"), "op-0"),
        ("resume", ("failed", "paused"), None),
    ],
)
def test_without_an_id_only_an_unambiguous_operation_is_chosen(verb, statuses, chosen):
    operations = [operation(status, f"op-{number}") for number, status in enumerate(statuses)]
    operations.append(operation("failed", "old", superseded_by="op-0"))
    if chosen:
        assert only_candidate(operations, verb) == chosen
    else:
        with pytest.raises(Refused):
            only_candidate(operations, verb)


def test_status_shows_phases_and_host_versions(cluster):
    cluster.host("w1").is_stuck = True
    cluster.start("upgrade", UpgradeArguments("v1.36.2"))
    cluster.wait(40)
    result = cluster.kfctl("upgrade status").output
    assert "cp1   control-plane  v1.35.6" in result
    assert tree(cluster.operation(), cluster.now).splitlines()[0] in result
    text = tree(operation(kind="upgrade"), 43.0)
    assert "✔ Check w1 (2s)" in text
    assert "▶ Prepare w1 (for 40s)\n      waiting for w1 to import images" in text


def test_status_follows_the_newest_upgrade(cluster):
    cluster.run("cordon", NodeArguments("w1"))
    upgrade = cluster.start("upgrade", UpgradeArguments("v1.36.2"))
    result = cluster.kfctl("upgrade status --watch")
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, f"{upgrade.title}: done.")
    assert versions(cluster) == {"v1.36.2"}


def test_tree_of_failed_upgrade_shows_error_and_hint() -> None:
    phases = (PhaseState("a", "Do a", "failed", started=1.0, ended=2.0), PhaseState("b", "Do b"))
    result = tree(operation("failed", phases=phases, error="no quorum", hint="add one"), 9.0)
    assert result.splitlines()[1:] == ["  ✘ Do a (1s)", "  · Do b", "no quorum", "add one"]


def test_status_without_any_upgrade(cluster):
    assert "never upgraded" in cluster.kfctl("upgrade status").output
    assert cluster.json("upgrade status")["operation"] is None


def test_node_commands_send_drain_settings(cluster):
    for line, settings, is_cordoned in (
        ("cordon w1", DrainSettings(), True),
        ("uncordon w1", DrainSettings(), False),
        ("drain w1 --delete-emptydir-data --on-drain-timeout ignore", DrainSettings(600.0, "ignore", True), True),
    ):
        assert cluster.kfctl(f"node {line}").exit_code == 0
        assert calls.stored_arguments(cluster, line.split()[0]) == NodeArguments("w1", settings)
        assert bool(cluster.node("w1")["spec"].get("unschedulable")) == is_cordoned


def test_pause_is_an_abort_that_waits_for_the_phase(cluster):
    """Without an ID, each command takes the only operation that it can mean."""
    assert [cluster.kfctl("operation", verb).exit_code for verb in ("pause", "abort", "resume")] == [1, 1, 1]
    cluster.host("w1").is_stuck = True
    cluster.start("upgrade", UpgradeArguments("v1.36.2"))
    cluster.wait(10)
    assert (cluster.kfctl("operation pause").exit_code, cluster.operation().status) == (0, "running")
    cluster.host("w1").is_stuck = False
    assert cluster.finish().status == "paused"
    assert (cluster.kfctl("operation abort").exit_code, cluster.operation().status) == (0, "aborted")
    assert (cluster.kfctl("operation resume").exit_code, cluster.operation().status) == (0, "succeeded")


@pytest.mark.parametrize(("version", "downloads"), [("v1.36.3", True), ("v1.36.2", False), ("v1.37.0", False)])
def test_apply_downloads_a_missing_bundle_for_an_allowed_upgrade(cluster, monkeypatch, version, downloads):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    requests = calls.record(cluster, "StartOperation")
    result = cluster.kfctl_on("coordinator", f"upgrade apply {version} --binaries-url=http://127.0.0.1:9 --timeout=1s")
    assert (f"kfctl bundle create {version}" in result.stderr, not requests) == (downloads,) * 2


def test_drift_plan_counts_the_unknown_hosts_that_it_does_not_list(cluster):
    hosts = tuple(host(f"w{i}", "worker") for i in range(50))
    calls.answer_with(cluster, Overview("9.9.9", 1000.0, Cluster("v1.35.6"), hosts))
    *listed, last = cluster.kfctl("plan").output.splitlines()
    assert (len(listed), "30 more" in last) == (20, True)
    assert len(json.loads(cluster.kfctl("plan -o json").output)["unknown"]) == 50


MINOR = "etcd: 3.5.26 -> 3.6.13 with the upgrade to v1.35.6"


def test_the_plan_names_the_steps_of_etcd(simulate):
    cluster = simulate(1, 0, **WITH_ETCD_STEP)
    calls.edit_answers(cluster, "StartPlan", "plan", lambda plan: {**plan, "warnings": ["an omitted gate"]})
    planned = cluster.kfctl("upgrade plan v1.35.6").output
    assert (MINOR in planned, "an omitted gate" in planned, "--multi-minor" in planned) == (True, True, False)
    (step,) = json.loads(cluster.kfctl("upgrade plan v1.35.6 -o json").stdout)["etcdSteps"]
    assert (step["old"], step["new"], step["reversible"], step["missing"]) == ("3.5.26", "3.6.13", False, False)


@pytest.mark.parametrize("yes", [False, True])
def test_steps_of_etcd_are_shown_and_confirmed(simulate, yes):
    cluster = simulate(1, 0, **WITH_ETCD_STEP)
    for flag, answer in (("", ""), ("--multi-minor", "n\n")):
        refused = cluster.kfctl(f"upgrade apply v1.35.6 {flag}", input=answer)
        assert (refused.exit_code, MINOR in refused.output, calls.started(cluster)) == (1, True, [])

    requests = calls.record(cluster, "StartPlan")
    result = (
        cluster.kfctl("upgrade apply v1.35.6 --yes") if yes else cluster.kfctl("upgrade apply v1.35.6", input="y\n")
    )
    assert (result.exit_code, MINOR in result.output, versions(cluster)) == (0, True, {"v1.35.6"})
    sent = document.decode(requests[-1].arguments, UpgradePlanArguments, "the request")
    assert (len(sent.confirmed), sent.yes) == (0 if yes else 1, yes)


def test_a_patch_of_etcd_is_only_shown(simulate):
    cluster = simulate(1, 0, releases={"v1.35.6": "3.6.8", "v1.36.2": "3.6.13"})
    result = cluster.kfctl("upgrade apply v1.36.2", input="")
    assert (result.exit_code, "etcd: 3.6.8 -> 3.6.13" in result.output, versions(cluster)) == (0, True, {"v1.36.2"})


def test_upgrade_of_only_etcd_asks(simulate):
    cluster = simulate(1, 0, **WITH_ETCD_STEP)
    result = cluster.kfctl("upgrade apply v1.35.6 --component=etcd", input="")
    assert (result.exit_code, "[y/N]" in result.stderr, calls.started(cluster)) == (1, True, [])


def test_unknown_fields_of_a_response_are_ignored(cluster):
    def from_the_future(state):
        return {**state, "future": [1], "phases": [{**phase, "future": {}} for phase in state["phases"]]}

    for rpc in ("StartOperation", "WatchOperation"):
        calls.edit_answers(cluster, rpc, "operation", from_the_future)
    result = cluster.kfctl("restart kubelet")
    assert result.exit_code == 0, result.output
    settings = {"kubernetesVersion": "v1.35.6", "components": {"etcd": {"extraArgs": {"a": "b"}, "future": 1}}}
    overview = json.loads(document.encode(Overview("9.9.9", 9.0))) | {"cluster": settings}
    found = document.decode_response(document.encode(overview), Overview, "it").cluster
    assert found is not None
    assert found.component("etcd").extra_args == {"a": "b"}
    data = document.encode(settings)
    with pytest.raises(InvalidInput):
        document.decode(data, Cluster, "it")
    with pytest.raises(InvalidInput):
        document.decode_response(b'{"kubernetesVersion": 1, "future": 1}', Cluster, "it")
