import base64
import json
import os
import socket
import subprocess
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from click.testing import CliRunner
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.main import SECTIONS, cli
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Condition, Event, Pending
from kubefort.model.operations.operation import PhaseState, ResetArguments
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.explore.bundles import bundle
from tests.support.kfctl.cli import Kfctl, fake_binary, json_lines
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running, operation
from tests.support.kfctl.overviews import FINE, HOST, STATUS


def with_status(**changes: object) -> Overview:
    host = msgspec.structs.replace(HOST, status=msgspec.structs.replace(STATUS, **changes))
    return msgspec.structs.replace(FINE, hosts=(host,))


SLOW = {"httpx", "rich", "cryptography", "yaml"}


@pytest.mark.parametrize(
    ("line", "shown", "without"),
    [
        ("--help", "  init ", SLOW | {"grpc", "asyncio", "msgspec"}),
        ("join --help", "--ca-cert-hash", SLOW | {"grpc", "asyncio", "msgspec"}),
        ("status", "No cluster yet", SLOW),
    ],
)
def test_command_starts_without_slow_imports(
    coordinator: Running, tmp_path: Path, line: str, shown: str, without: set[str]
) -> None:
    who = coordinator.operator()
    credentials.save(tmp_path / "kfctl.json", credentials.admitted(who.address, who.identity))
    code = (
        f"import sys\nfrom kfctl.main import cli\ntry:\n    cli({line.split()})\nexcept SystemExit:\n    pass\n"
        f"print(sorted({without} & set(sys.modules)))"
    )
    environment = {**os.environ, "KUBEFORT_CONFIG": str(tmp_path / "kfctl.json")}
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment)
    assert result.stdout.splitlines()[-1] == "[]"
    assert shown in result.stdout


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
        who = CertificateAuthority().identity("admin@test")
        credentials.save(tmp_path / "kfctl.json", Operator(address, who))
        result = CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), "nodes"])
    assert result.exit_code == 4
    assert result.stderr.startswith(f"error: cannot reach the coordinator at {address}")


def test_a_refusal_keeps_its_message_and_hint(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.failures["CreateToken"] = Refused("no more tokens", "delete one")
    result = kfctl("token", "create")
    assert (result.exit_code, result.stderr) == (1, "error: no more tokens\n  delete one\n")


def test_status_of_a_healthy_cluster(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = FINE
    result = kfctl("status")
    assert result.exit_code == 0
    assert "kubernetes, Kubernetes v1.36.2" in result.stdout
    assert "cp1   control-plane  10.0.0.1  node   Ready   2s ago" in result.stdout
    assert "No problems found." in result.stdout


def test_status_shows_failed_conditions_and_running_operation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    sick = with_status(conditions=(Condition("etcd", False, "no leader", since=700.0),))
    fake.overview = msgspec.structs.replace(sick, operations=(operation(),))
    result = kfctl("status")
    assert result.exit_code == 1
    assert "cp1: etcd is unhealthy for 5m (no leader)" in result.stdout
    assert "node   NotReady" in result.stdout
    assert "Prepare w1: waiting for w1 to import images" in result.stdout
    assert "1 of 2 phases" in result.stdout


def test_status_without_a_cluster_is_not_healthy(kfctl: Kfctl) -> None:
    result = kfctl("status", "-o", "json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["healthy"] is False


@pytest.mark.parametrize(
    ("overview", "code", "text"),
    [
        (FINE, 0, "No changes"),
        (
            with_status(converged=False, pending=(Pending("file", "OutOfSync", "~ /etc/fstab: swap"),)),
            3,
            "cp1:\n  ~ /etc/fstab: swap",
        ),
        (with_status(observed_generation=2), 3, "generation 2, want 3"),
        (with_status(converged=False), 3, "not converged yet"),
        (
            msgspec.structs.replace(FINE, hosts=(msgspec.structs.replace(HOST, connected=False),)),
            1,
            "cp1: state unknown",
        ),
    ],
)
def test_plan_exit_code_reflects_host_state(
    kfctl: Kfctl, fake: FakeCoordinator, overview: Overview, code: int, text: str
) -> None:
    fake.overview = overview
    result = kfctl("plan")
    assert result.exit_code == code
    assert text in result.stdout


def test_doctor_prints_problem_cause_and_fix(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    phases = (PhaseState("prepare", "Prepare w1", "failed"),)
    broken = operation("failed", phases=phases, error="no space left on w1", hint="free space on w1")
    fake.overview = msgspec.structs.replace(FINE, operations=(broken,))
    result = kfctl("doctor")
    assert result.exit_code == 1
    assert result.stdout.splitlines()[:4] == [
        "error: Join w1 failed",
        "  cause  Prepare w1: no space left on w1",
        "  fix    free space on w1",
        "  fix    kfctl operation resume op-1    # after you have fixed the cause",
    ]


@pytest.mark.parametrize(("condition", "words"), [("yes", "kubefort-agent.service is not running"), ("no", "")])
def test_doctor_reports_enabled_services_that_are_not_running(
    kfctl: Kfctl, fake: FakeCoordinator, binaries: Path, condition: str, words: str
) -> None:
    text = f"UnitFileState=enabled\\nActiveState=inactive\\nConditionResult={condition}\\n"
    fake_binary(binaries, "systemctl", f"printf '{text}'")
    fake.overview = FINE
    result = kfctl("doctor")
    assert words in result.stdout
    assert result.exit_code == (1 if words else 0)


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


def test_token_create_sends_flags_and_prints_join_command(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("token", "create", "--role", "control-plane", "--ttl", "1h30m", "--uses", "3")
    assert result.stdout == "kfctl join 10.0.0.1 --token abcdef.0123456789abcdef\n"
    asked = fake.requests("CreateToken")[0]
    assert (asked.role, asked.lifetime_s, asked.uses) == ("control-plane", 5400.0, 3)


def test_token_and_replacement_get_their_pool(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("token", "create", "--pool=gpu", "--role=control-plane").exit_code == 2
    assert kfctl("token", "create", "--pool=gpu").exit_code == 0
    failed = HostOverview("w1", "worker", "10.0.0.2", "node", 1, connected=False, pool="disk")
    fake.overview = msgspec.structs.replace(fake.overview, hosts=(failed,))
    fake.states = [msgspec.structs.replace(operation(kind="reset"), status="succeeded")]
    assert kfctl("node", "remove", "w1", "--replace-with=w2", "--yes").exit_code == 0
    assert [(asked.host, asked.pool) for asked in fake.requests("CreateToken")] == [("", "gpu"), ("w2", "disk")]


@pytest.mark.parametrize("ttl", ["0s", "5", "h", "-3h", "1h5"])
def test_invalid_duration_is_a_usage_error(kfctl: Kfctl, ttl: str) -> None:
    result = kfctl("token", "create", "--ttl", ttl)
    assert result.exit_code == 2
    assert f'"{ttl}"' in result.stderr


def test_token_list_and_delete(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    listed = kfctl("token", "list", "-o", "json")
    assert json.loads(listed.stdout) == [
        {"id": "abcdef", "role": "worker", "host": "", "pool": "", "usesLeft": 2, "expires": 86400.0}
    ]
    assert kfctl("token", "delete", "abcdef.0123456789abcdef").exit_code == 0
    assert fake.requests("DeleteToken")[0].id == "abcdef"


def test_events_show_diff_and_filter_by_host(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.events = [Event(1000.0, "w1", "Drift", "put back", "Warning", ("- a", "+ b"))]
    result = kfctl("events", "--host", "w1")
    first, *diff = result.stdout.splitlines()
    assert first.endswith("! coordinator w1           Drift            put back")
    assert [line.strip() for line in diff] == ["| - a", "| + b"]
    assert fake.requests("WatchEvents")[0].host == "w1"
    assert json_lines(kfctl("events", "-o", "json").stdout)[0]["reason"] == "Drift"


def test_events_with_unordered_timestamps_are_all_shown(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.events = [Event(1000.0, "w1", "Drift", "first"), Event(999.5, "w2", "Drift", "second")]
    assert [line["message"] for line in json_lines(kfctl("events", "-o", "json").stdout)] == ["first", "second"]


def test_kubeconfig_has_certificate_and_locally_generated_key(
    kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path
) -> None:
    target = tmp_path / "admin.conf"
    assert kfctl("kubeconfig", "--output-file", str(target)).exit_code == 0
    assert target.stat().st_mode & 0o777 == 0o600
    content = yaml.safe_load(target.read_text())
    assert content["clusters"][0]["cluster"]["server"] == "https://10.0.0.100:6443"
    user = content["users"][0]["user"]
    certificate, key = (base64.b64decode(user[f"client-{kind}-data"]).decode() for kind in ("certificate", "key"))
    assert Identity(key, certificate, "").common_name == "kubernetes-admin"
    assert "PRIVATE KEY" not in str(fake.requests("IssueKubeconfig")[0])


def test_kubeconfig_for_a_user_never_becomes_the_administrators(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("kubeconfig", "--group", "developers").exit_code == 2
    kfctl("kubeconfig", "--user", "")  # as from an unset shell variable
    assert [each.HasField("user") for each in fake.requests("IssueKubeconfig")] == [True]


def test_kubeconfig_does_not_overwrite_unrelated_file(kfctl: Kfctl, tmp_path: Path) -> None:
    target = tmp_path / "notes.txt"
    target.write_text("precious")
    assert kfctl("kubeconfig", "--output-file", str(target)).exit_code == 1
    assert target.read_text() == "precious"


def test_kubeconfig_renews_own_file_but_not_one_with_other_clusters(kfctl: Kfctl, tmp_path: Path) -> None:
    target = tmp_path / "config"
    assert kfctl("kubeconfig", "--output-file", str(target)).exit_code == 0
    before = target.read_text()
    assert kfctl("kubeconfig", "--output-file", str(target)).exit_code == 0
    assert target.read_text() != before
    both = yaml.safe_load(before)
    both["clusters"].append({"name": "work", "cluster": {"certificate-authority-data": "another"}})
    target.write_text(yaml.safe_dump(both))
    result = kfctl("kubeconfig", "--output-file", str(target))
    assert (result.exit_code, "--output-file" in result.stderr) == (1, True)
    assert yaml.safe_load(target.read_text()) == both


def test_unwritable_output_file_is_reported(kfctl: Kfctl) -> None:
    result = kfctl("kubeconfig", "--output-file", "/dev/null/admin.conf")
    assert (result.exit_code, result.stderr.startswith("error: /dev/null/")) == (1, True)


@pytest.mark.parametrize("answer", ["n\n", "", "\n"])
def test_unconfirmed_reset_aborts_and_suggests_yes(kfctl: Kfctl, fake: FakeCoordinator, answer: str) -> None:
    fake.states = [operation("succeeded", kind="reset")]
    result = kfctl("node", "remove", "w1", "--no-drain", "-o", "json", input=answer)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "[y/N]" in result.stderr
    assert "--yes" in result.stderr
    assert [each.dry_run for each in fake.requests("StartOperation")] == [True]


def test_confirmed_reset_starts_operation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation("succeeded", kind="reset")]
    assert kfctl("node", "remove", "w1", "--no-drain", input="y\n").exit_code == 0
    assert [each.dry_run for each in fake.requests("StartOperation")] == [True, False]


def test_reset_follows_its_operation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation(kind="reset", title="Reset w1"), operation("succeeded", kind="reset", title="Reset w1")]
    result = kfctl("node", "remove", "w1", "--no-drain", "--yes", "--force")
    assert result.exit_code == 0
    assert result.stdout.splitlines()[-1] == "Reset w1: done."
    asked = fake.requests("StartOperation")[0]
    assert (asked.kind, json.loads(asked.arguments), asked.dry_run) == ("reset", {"host": "w1", "force": True}, False)


def test_reset_dry_run_lists_phases_and_starts_nothing(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation(kind="reset")]
    result = kfctl("node", "remove", "w1", "--no-drain", "--dry-run")
    assert result.stdout == "Dry run. These steps would run:\n  Check w1\n  Prepare w1\n"
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]


@pytest.mark.parametrize(
    ("flags", "sent"),
    [
        ("", {"drain": {}}),
        ("--force", {"force": True, "drain": {}}),
        ("--no-drain", {}),
        ("--replace-with=w2", {"successor": "w2"}),
    ],
)
def test_remove_drains_unless_told_not_to(
    kfctl: Kfctl, fake: FakeCoordinator, flags: str, sent: dict[str, Any]
) -> None:
    fake.states = [operation(kind="reset")]
    assert kfctl("node", "remove", "w1", "--dry-run", *flags.split()).exit_code == 0
    (request,) = fake.requests("StartOperation")
    assert document.decode(request.arguments, ResetArguments, "") == msgspec.convert(
        {"host": "w1", **sent}, ResetArguments
    )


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
def test_arguments_that_conflict_are_usage_errors(kfctl: Kfctl, fake: FakeCoordinator, words: str) -> None:
    assert (kfctl(*words.split()).exit_code, fake.asked) == (2, [])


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
def test_an_argument_chooses_the_operation(
    kfctl: Kfctl, fake: FakeCoordinator, words: str, kind: str, sent: dict[str, Any]
) -> None:
    fake.states = [operation("succeeded")]
    assert kfctl(*words.split()).exit_code == 0
    (request,) = fake.requests("StartOperation")
    assert (request.kind, json.loads(request.arguments).items() >= sent.items()) == (kind, True)


def test_operation_resume_reports_repeated_failure(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    phases = (PhaseState("prepare", "Prepare w1", "failed", started=1.0, ended=2.0),)
    fake.states = [operation("failed", phases=phases, error="disk full", hint="free space")]
    result = kfctl("operation", "resume", "op-1")
    assert result.exit_code == 1
    error, fix, resume = result.stderr.splitlines()
    assert (error, fix) == ("error: Join w1: Prepare w1: disk full", "  free space")
    assert "`kfctl operation resume op-1`" in resume


def test_operation_watch_defaults_to_running_operation(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("operation", "watch").exit_code == 1
    fake.overview = msgspec.structs.replace(FINE, operations=(operation(id="op-7"),))
    fake.states = [operation("succeeded", id="op-7")]
    result = kfctl("operation", "watch", "-o", "json")
    assert result.exit_code == 0
    assert [line["type"] for line in json_lines(result.stdout)] == ["operation", "result"]
    assert fake.requests("WatchOperation")[0].id == "op-7"


def test_operation_list_and_abort(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = msgspec.structs.replace(FINE, operations=(operation(),))
    assert "waiting for w1 to import images" in kfctl("operation", "list").stdout
    assert "host/w1" in kfctl("operation", "list").stdout
    assert kfctl("operation", "abort", "op-1").stdout == "Join w1: aborted\n"


def test_bundle_add_sends_an_absolute_path(
    kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(bundle(tmp_path / "here").parent)
    assert "v1.36.2" in kfctl("bundle", "add", "here").stdout
    assert fake.requests("AddBundle")[0].directory == str(Path("here").absolute())
    assert "v1.36.2     3.6.13  12     3 MiB" in kfctl("bundle", "list").stdout


def test_version_does_not_need_a_coordinator(kfctl: Kfctl, tmp_path: Path) -> None:
    assert json.loads(kfctl("version", "-o", "json").stdout)["coordinator"] == "9.9.9"
    alone = CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "none"), "version"])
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
