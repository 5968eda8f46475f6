import asyncio
import base64
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Coroutine
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.main import SECTIONS, cli
from kfctl.output.formatting import size
from kubefort import __version__
from kubefort.model import document
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check, Condition, Event, Pending
from kubefort.model.operations.operation import DrainSettings, ResetArguments
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.pki.ca import load_csr
from kubefort.pki.identity import Identity, certificate_hash, new_csr, public_key_hash
from kubefort.system import paths
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator import loopback
from tests.support.kfctl import calls
from tests.support.kfctl.cli import Kfctl, fake_binary, json_lines
from tests.support.kfctl.identities import of_another_cluster
from tests.support.kfctl.overviews import FINE, HOST, STATUS, operation, status_page

SLOW = {"httpx", "rich", "cryptography", "yaml"}


@pytest.mark.parametrize(
    ("line", "shown", "without"),
    [
        ("--help", "  init ", SLOW | {"grpc", "asyncio", "msgspec"}),
        ("join --help", "--ca-cert-hash", SLOW | {"grpc", "asyncio", "msgspec"}),
        ("status", "No cluster yet", SLOW),
    ],
)
async def test_command_starts_without_slow_imports(tmp_path: Path, line: str, shown: str, without: set[str]) -> None:
    code = (
        f"import sys\nfrom kfctl.main import cli\ntry:\n    cli({line.split()})\nexcept SystemExit:\n    pass\n"
        f"print(sorted({without} & set(sys.modules)))"
    )
    async with loopback.Loopback(tmp_path) as coordinator:
        environment = {**os.environ, "KUBEFORT_CONFIG": str(coordinator.config)}
        output = await asyncio.to_thread(
            subprocess.check_output, [sys.executable, "-c", code], text=True, env=environment
        )
    assert output.splitlines()[-1] == "[]"
    assert shown in output


@pytest.mark.parametrize("name", sorted(name for section in SECTIONS.values() for name in section))
def test_every_command_has_help(name: str) -> None:
    result = CliRunner().invoke(cli, [name, "--help"])
    assert result.exit_code == 0
    assert result.output.startswith(f"Usage: cli {name} ")


def test_unknown_command_is_a_usage_error() -> None:
    result = CliRunner().invoke(cli, ["statsu"])
    assert result.exit_code == 2
    assert "statsu" in result.output


def test_missing_configuration_exits_4_with_hint(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "none.yaml"), "status"])
    assert result.exit_code == 4
    assert str(tmp_path / "none.yaml") in result.stderr
    assert "operator request" in result.stderr


def test_unreachable_coordinator_exits_4(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound, but not listening
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        credentials.save(tmp_path / "kfctl.json", Operator(address, of_another_cluster("admin@test")))
        result = CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), "nodes"])
    assert result.exit_code == 4
    assert result.stderr.startswith(f"error: cannot reach the coordinator at {address}")


def test_a_refusal_keeps_its_message_and_hint(cluster):
    result = cluster.kfctl("token delete zzzzzz")
    assert (result.exit_code, result.stderr) == (1, "error: token zzzzzz not found\n  run `kfctl token list`\n")


def test_status_of_a_healthy_cluster(cluster):
    text = status_page(FINE)
    assert "kubernetes, Kubernetes v1.36.2" in text
    assert "cp1   control-plane  10.0.0.1  node   Ready   2s ago" in text
    assert "No problems found." in text
    result = cluster.kfctl("status")
    assert result.exit_code == 0
    assert "cp1   control-plane  192.0.2.1  node   Ready" in result.stdout


def test_status_shows_failed_conditions_and_running_operation():
    status = replace(STATUS, conditions=(Condition("etcd", False, "no leader", since=700.0),))
    text = status_page(replace(FINE, hosts=(replace(HOST, status=status),), operations=(operation(),)))
    assert "cp1: etcd is unhealthy for 5m (no leader)" in text
    assert "node   NotReady" in text
    assert "Prepare w1: waiting for w1 to import images" in text
    assert "1 of 2 phases" in text


def test_status_without_a_cluster_is_not_healthy(simulate):
    result = simulate(0, 0).kfctl("status -o json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["healthy"] is False


def test_plan_exit_code_reflects_host_state(cluster):
    def plan(**changes):
        cluster.host("w1").edit_status = lambda _, status: replace(status, **changes)
        cluster.wait(15)
        result = cluster.kfctl("plan")
        return result.exit_code, result.stdout

    assert plan() == (0, "No changes.\n")
    drift = Pending("file", "OutOfSync", "~ /etc/fstab: swap")
    assert plan(converged=False, pending=(drift,)) == (3, "w1:\n  ~ /etc/fstab: swap\n")
    assert plan(converged=False) == (3, "w1:\n  not converged yet\n")
    wanted = cluster.host("w1").spec.generation
    assert plan(observed_generation=1) == (3, f"w1:\n  not converged (generation 1, want {wanted})\n")
    cluster.stop_agent("w2")
    assert plan() == (1, "w2: state unknown (agent not connected)\n")


def fail_a_join(cluster):
    """Return the join of w3, which has failed its preflight checks."""
    cluster.join("w3", preflight=(Check("DiskSpace", "error", "no space left", "free space"),))
    return cluster.finish("join")


def test_doctor_prints_problem_cause_and_fix(cluster):
    failed = fail_a_join(cluster)
    result = cluster.kfctl_on("coordinator", "doctor")
    assert result.exit_code == 1
    assert result.stdout.partition("error: Join w3 failed\n")[2].splitlines()[:5] == [
        "  cause  Run preflight checks on w3: preflight found 1 error:",
        "       |   w3: [DiskSpace] no space left",
        "       |     free space",
        f"  fix    {failed.hint}",
        f"  fix    kfctl operation resume {failed.id}    # after you have fixed the cause",
    ]


@pytest.mark.parametrize(("condition", "is_reported"), [("yes", True), ("no", False)])
def test_doctor_reports_enabled_services_that_are_not_running(cluster, binaries, condition, is_reported):
    text = f"UnitFileState=enabled\\nActiveState=inactive\\nConditionResult={condition}\\n"
    fake_binary(binaries, "systemctl", f"printf '{text}'")
    result = cluster.kfctl("doctor")
    assert ("kubefort-agent.service is not running" in result.stdout) == is_reported
    assert result.exit_code == (1 if is_reported else 0)


def test_doctor_checks_local_host_if_coordinator_is_unavailable(
    binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster("v1.36.2", components={"etcd": ComponentSettings(run_mode="docker")})
    (tmp_path / "spec.json").write_bytes(
        document.encode(NodeSpec(3, cluster, Node("cp1", "::1", "control-plane"), "node"))
    )
    monkeypatch.setattr(paths, "SPEC", tmp_path / "spec.json")
    conditions = (Condition("etcd", False, "it does not run"), Condition("kubelet", False, "it hangs"))
    (tmp_path / "health").write_bytes(document.encode((*conditions, Condition("kube-scheduler", True))))
    fake_binary(binaries, "kubefort-agent", f"[ $1 = health ] && cat {tmp_path}/health\nexit 1")
    result = CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "none"), "doctor"])
    assert result.exit_code == 1
    assert result.stdout.splitlines()[2:8] == [
        "error: cp1: etcd is unhealthy",
        "  cause  it does not run",
        "  fix    on cp1: docker logs --tail 50 kubefort-etcd",
        "error: cp1: kubelet is unhealthy",
        "  cause  it hangs",
        "  fix    on cp1: journalctl -u kubelet -n 50",
    ]


def test_token_create_sends_flags_and_prints_join_command(cluster):
    result = cluster.kfctl("token create --role control-plane --ttl 1h30m --uses 3")
    (token,) = cluster.coordinator.tokens.valid()
    assert (token.role, token.expires - cluster.now, token.uses_left) == ("control-plane", 5400.0, 3)
    pin = cluster.coordinator.pki.ca_cert_hash
    assert re.fullmatch(rf"kfctl join 192.0.2.254 --token {token.id}\.\w{{16}} --ca-cert-hash {pin}\n", result.stdout)


def test_token_and_replacement_get_their_pool(cluster):
    assert cluster.apply({"nodePools": [{"name": "gpu"}]}).exit_code == 0
    assert cluster.kfctl("token create --pool=gpu --role=control-plane").exit_code == 2
    cluster.join("w3", token=cluster.json("token create --pool=gpu")["token"])
    cluster.finish("join")
    cluster.power_off("w3")
    cluster.wait(120)
    assert cluster.kfctl("node remove w3 --replace-with=w4 --yes").exit_code == 0
    assert [(token.host, token.pool) for token in cluster.coordinator.tokens.valid()] == [("w4", "gpu")]


@pytest.mark.parametrize("ttl", ["0s", "5", "h", "-3h", "1h5"])
def test_invalid_duration_is_a_usage_error(kfctl: Kfctl, ttl: str) -> None:
    result = kfctl("token", "create", "--ttl", ttl)
    assert result.exit_code == 2
    assert f'"{ttl}"' in result.stderr


def test_token_list_and_delete(cluster):
    token = cluster.json("token create --uses 2")["token"]
    listed = {"id": token[:6], "role": "worker", "host": "", "pool": "", "usesLeft": 2, "expires": cluster.now + 86400}
    assert cluster.json("token list") == [listed]
    deletions = calls.record(cluster, "DeleteToken")
    assert cluster.kfctl("token", "delete", token).exit_code == 0
    assert cluster.json("token list") == []
    assert [request.id for request in deletions] == [token[:6]], "the secret is not sent"


def test_events_show_diff_and_filter_by_host(cluster):
    cluster.coordinator.records.add_event(Event(cluster.now, "w1", "Drift", "put back", "Warning", ("- a", "+ b")))
    cluster.coordinator.records.add_event(Event(cluster.now, "w2", "Drift", "of another host"))
    *_, last, removed, added = cluster.kfctl("events --host w1").stdout.splitlines()
    assert last.endswith("! coordinator w1           Drift            put back")
    assert [removed.strip(), added.strip()] == ["| - a", "| + b"]
    assert json_lines(cluster.kfctl("events -o json").stdout)[-1]["message"] == "of another host"


def test_events_with_unordered_timestamps_are_all_shown(cluster):
    cluster.coordinator.records.add_event(Event(cluster.now, "w1", "Drift", "first"))
    cluster.coordinator.records.add_event(Event(cluster.now - 0.5, "w2", "Drift", "second"))
    assert [line["message"] for line in json_lines(cluster.kfctl("events -o json").stdout)[-2:]] == ["first", "second"]


def test_kubeconfig_has_certificate_and_locally_generated_key(cluster, tmp_path):
    requests, target = calls.record(cluster, "IssueKubeconfig"), tmp_path / "admin.conf"
    assert cluster.kfctl("kubeconfig", "--output-file", target).exit_code == 0
    assert target.stat().st_mode & 0o777 == 0o600
    content = yaml.safe_load(target.read_text())
    assert content["clusters"][0]["cluster"]["server"] == "https://192.0.2.250:6443"
    user = content["users"][0]["user"]
    certificate, key = (base64.b64decode(user[f"client-{kind}-data"]).decode() for kind in ("certificate", "key"))
    assert Identity(key, certificate, "").common_name == cluster.coordinator.records.operator("admin").kubernetes_user
    assert certificate_hash(certificate) == public_key_hash(load_csr(new_csr(key, "")))
    assert "PRIVATE KEY" not in str(requests[0])


def test_kubeconfig_for_a_user_never_becomes_the_administrators(cluster):
    assert cluster.kfctl("kubeconfig --group developers").exit_code == 2
    result = cluster.kfctl("kubeconfig", "--user", "")  # as from an unset shell variable
    assert (result.exit_code, result.stdout) == (1, "")


def test_kubeconfig_does_not_overwrite_unrelated_file(cluster, tmp_path):
    target = tmp_path / "notes.txt"
    target.write_text("precious")
    assert cluster.kfctl("kubeconfig", "--output-file", target).exit_code == 1
    assert target.read_text() == "precious"


def test_kubeconfig_renews_own_file_but_not_one_with_other_clusters(cluster, tmp_path):
    target = tmp_path / "config"
    assert cluster.kfctl("kubeconfig", "--output-file", target).exit_code == 0
    before = target.read_text()
    assert cluster.kfctl("kubeconfig", "--output-file", target).exit_code == 0
    assert target.read_text() != before
    both = yaml.safe_load(before)
    both["clusters"].append({"name": "work", "cluster": {"certificate-authority-data": "another"}})
    target.write_text(yaml.safe_dump(both))
    result = cluster.kfctl("kubeconfig", "--output-file", target)
    assert (result.exit_code, "--output-file" in result.stderr) == (1, True)
    assert yaml.safe_load(target.read_text()) == both


def test_unwritable_output_file_is_reported(cluster):
    result = cluster.kfctl("kubeconfig --output-file /dev/null/admin.conf")
    assert (result.exit_code, result.stderr.startswith("error: /dev/null/")) == (1, True)


def test_unconfirmed_reset_aborts_and_suggests_yes(cluster):
    for answer in ("n\n", "", "\n"):
        result = cluster.kfctl("node remove w1 --no-drain -o json", input=answer)
        assert (result.exit_code, result.stdout) == (1, "")
        assert "[y/N]" in result.stderr
        assert "--yes" in result.stderr
    assert calls.started(cluster) == []


def test_confirmed_reset_starts_operation(cluster):
    assert cluster.kfctl("node remove w1 --no-drain", input="y\n").exit_code == 0
    assert [host["name"] for host in cluster.json("nodes")] == ["cp1", "w2"]


def test_reset_follows_its_operation(cluster):
    result = cluster.kfctl_on("coordinator", "node remove w1 --no-drain --yes --force")
    assert (result.exit_code, cluster.operation().status) == (0, "succeeded")
    assert result.stdout.splitlines()[-1] == f"{cluster.operation().title}: done."
    assert calls.stored_arguments(cluster, "reset") == ResetArguments("w1", force=True)


def test_reset_dry_run_lists_phases_and_starts_nothing(cluster):
    titles = [phase.title for phase in cluster.start("reset", ResetArguments("w1"), dry_run=True).phases]
    result = cluster.kfctl("node remove w1 --no-drain --dry-run")
    assert result.stdout.splitlines() == ["Dry run. These steps would run:", *(f"  {title}" for title in titles)]
    assert calls.started(cluster) == []


def test_remove_drains_unless_told_not_to(cluster):
    cluster.power_off("w1")
    cluster.wait(120)
    requests = calls.record(cluster, "StartOperation")
    for flags in ("", "--force", "--no-drain", "--replace-with=w3"):
        cluster.kfctl(f"node remove w1 --dry-run {flags}")
    assert [document.decode(request.arguments, ResetArguments, "the request") for request in requests] == [
        ResetArguments("w1", drain=DrainSettings()),
        ResetArguments("w1", force=True, drain=DrainSettings()),
        ResetArguments("w1"),
        ResetArguments("w1", successor="w3"),
    ]


@pytest.mark.parametrize(
    "words",
    [
        "reset w1 --yes",  # it must not clean up this host instead
        "node remove w1 --replace-with=w2 --force --yes",
        "certs rotate fleet-ca --until=accept",
        "certs rotate encryption-key --grace-period=1s",
        "certs rotate vip-key --max-unavailable=2",
        "upgrade apply v1.36.3 --component=etcd --multi-minor",
        "etcd snapshot add",
        "etcd snapshot add file name --from-s3",
        "restore --discard-current-data",
    ],
)
def test_arguments_that_conflict_are_usage_errors(kfctl: Kfctl, words: str) -> None:
    assert kfctl(*words.split()).exit_code == 2


@pytest.mark.parametrize(
    ("words", "kind", "sent"),
    [
        ("certs rotate sa-key --grace-period=1s", "rotate", {"keys": ["service-account"], "tokenRefreshS": 1.0}),
        (
            "certs rotate encryption-key --until=use",
            "rotate",
            {"keys": ["encryption"], "until": "use", "pods": "leave"},
        ),
        ("certs rotate fleet-ca --until=use", "rotate-fleet-ca", {"until": "use"}),
        ("certs rotate snapshot-key --yes", "rotate-snapshot-key", {}),
        ("upgrade apply v1.36.2 --component=etcd -y", "upgrade-component", {"version": "v1.36.2", "component": "etcd"}),
        ("etcd snapshot add --from-s3 old", "etcd-snapshot-fetch", {"name": "old"}),
    ],
)
def test_an_argument_chooses_the_operation(cluster, words, kind, sent):
    """The coordinator refuses those that need a feature which this cluster lacks."""
    requests = calls.record(cluster, "StartOperation")
    cluster.kfctl(f"{words} --timeout=1s")
    (request,) = requests
    assert (request.kind, request.dry_run) == (kind, False)
    assert json.loads(request.arguments).items() >= sent.items()


def test_operation_resume_reports_repeated_failure(cluster):
    failed = fail_a_join(cluster)
    result = cluster.kfctl("operation", "resume", failed.id)
    assert result.exit_code == 1
    assert result.stderr.startswith(f"error: {failed.title}: {failed.phases[0].title}: {failed.error.splitlines()[0]}")
    *_, fix, resume = result.stderr.splitlines()
    assert fix == f"  {failed.hint}"
    assert f"`kfctl operation resume {failed.id}`" in resume


def test_operation_watch_defaults_to_running_operation(cluster):
    assert cluster.kfctl("operation watch").exit_code == 1
    cluster.join("w3")
    result = cluster.kfctl("operation watch -o json")
    *states, last = json_lines(result.stdout)
    assert (result.exit_code, {line["type"] for line in states}) == (0, {"operation"})
    assert last == {"type": "result", "id": cluster.operation("join").id, "status": "succeeded"}


def test_operation_list_and_abort(cluster):
    cluster.join("w3", is_stuck=True)
    cluster.wait(10)
    join = cluster.operation("join")
    (waiting_for,) = [phase.waiting_for for phase in join.phases if phase.waiting_for]
    listed = cluster.kfctl("operation list").stdout
    assert f"waiting for {waiting_for}" in listed
    assert "host/w3" in listed
    assert cluster.kfctl("operation", "abort", join.id).stdout == f"{join.title}: aborted\n"
    assert cluster.operation("join").status == "aborted"


def test_bundle_add_sends_an_absolute_path(cluster, tmp_path, monkeypatch):
    requests = calls.record(cluster, "AddBundle")
    monkeypatch.chdir(bundle(tmp_path / "here", "v1.36.3").parent)
    assert "v1.36.3" in cluster.kfctl_on("coordinator", "bundle add here").stdout
    assert [request.directory for request in requests] == [str(tmp_path / "here")]
    stored = cluster.coordinator.bundles.get("v1.36.3")
    row = ["v1.36.3", "3.6.13", str(len(stored.artifacts)), *size(stored.size).split()]
    assert cluster.kfctl("bundle list").stdout.splitlines()[-1].split()[:5] == row


def test_version_does_not_need_a_coordinator(cluster, kfctl):
    assert cluster.json("version") == {"kfctl": __version__, "coordinator": __version__, "kubernetes": "v1.35.6"}
    alone = kfctl("version")
    assert alone.exit_code == 0
    assert alone.stdout.startswith("kfctl")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_name_the_binary(shell: str) -> None:
    result = CliRunner().invoke(cli, ["completion", shell])
    assert result.exit_code == 0
    assert "_KFCTL_COMPLETE" in result.output
    if shell == "bash":
        subprocess.run(["bash", "-n"], input=result.output, text=True, check=True)


def test_config_commands(tmp_path: Path) -> None:
    runner, path = CliRunner(), tmp_path / "cluster.yaml"
    path.write_text(runner.invoke(cli, ["config", "print-defaults"]).output)
    assert runner.invoke(cli, ["config", "validate", str(path)]).output == f"{path} is valid\n"
    path.write_text(path.read_text().replace("domain: cluster.local", "domian: cluster.local"))
    wrong = runner.invoke(cli, ["config", "validate", str(path)])
    assert wrong.exit_code == 1
    assert "domian: unknown key; did you mean domain?" in wrong.stderr
    assert json.loads(runner.invoke(cli, ["config", "schema"]).output)["$ref"] == "#/$defs/ClusterFile"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("operation", "watch"), "kfctl operation watch"),
        (("upgrade", "apply", "v1.36.2"), "kfctl operation watch"),
        (("node", "drain", "w1"), "kfctl operation watch"),
        (("status",), "interrupted\n"),
    ],
)
def test_interrupt_exits_130_and_suggests_operation_watch(
    kfctl: Kfctl, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], text: str
) -> None:
    def interrupted(work: Coroutine[object, object, object]) -> None:
        work.close()
        raise KeyboardInterrupt

    monkeypatch.setattr("asyncio.run", interrupted)
    result = kfctl(*arguments)
    assert result.exit_code == 130
    assert text in result.stderr
