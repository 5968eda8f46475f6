"""kfctl chooses one of several clusters by name, says which one it changes, and keeps this host's state out of it."""

import asyncio
import json
import os
import socket
from pathlib import Path

import kubefort
import pytest
from click.testing import CliRunner, Result
from kfctl.actions.diagnostics import support_bundle
from kfctl.actions.upgrades import bundles
from kfctl.api import credentials
from kfctl.cli import contexts
from kfctl.local import coordinator_setup, probes, staging
from kfctl.main import cli
from kubefort.errors import InvalidInput, Refused
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.system import files, paths

from tests.explore.objects import pod
from tests.support.kfctl import calls
from tests.support.kfctl.cli import COMMANDS
from tests.support.kfctl.identities import of_another_cluster

FAR = "192.0.2.99"
HOST_PATHS = (
    "OPERATOR_CONFIG",
    "IDENTITY",
    "SPEC",
    "COORDINATOR",
    "COORDINATORS",
    "DISK_RECORDS",
    "DATABASE",
    "REPLICA",
)


def kfctl(line: str, answer: str | None = None, **variables: str) -> Result:
    return CliRunner().invoke(cli, line.split(), input=answer, env=variables, catch_exceptions=False)


@pytest.fixture(autouse=True)
def directory(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Be root on a machine that is in no cluster, and return the directory of the contexts."""
    # The simulated hosts still find their own files if this machine's are in the simulator's directory.
    machines = request.getfixturevalue("cluster").directory if "cluster" in request.fixturenames else tmp_path
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for name in HOST_PATHS:
        monkeypatch.setattr(paths, name, machines / "laptop" / getattr(paths, name).relative_to("/"))
    return tmp_path / "config/kubefort"


def _give_access(cluster, name: str, config: Path) -> None:
    """Each configuration is another operator's, so that the one simulated cluster can tell which was used."""
    files.write(config, cluster.add_operator(name, "admin").read_bytes())


@pytest.fixture
def prod(cluster, directory: Path) -> None:
    _give_access(cluster, "prod", directory / "prod.json")


@pytest.fixture
def own(cluster, directory: Path) -> None:
    """The configuration of the cluster that this machine is a host of."""
    _give_access(cluster, "own", paths.OPERATOR_CONFIG)


@pytest.fixture
def both(cluster, directory: Path, prod: None) -> None:
    _give_access(cluster, "staging", directory / "staging.json")


@pytest.mark.parametrize("base", ["", "relative"])
def test_the_directory_is_in_the_home_directory(monkeypatch: pytest.MonkeyPatch, base: str) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", base)
    monkeypatch.setenv("HOME", "/home/alice")
    assert contexts.directory() == Path("/home/alice/.config/kubefort")


@pytest.fixture
def unusable_contexts(directory: Path) -> None:
    """The contexts prod and staging, for a test in which kfctl must call no coordinator."""
    for name in ("prod", "staging"):
        files.write(directory / f"{name}.json", "kfctl cannot read this")


def creators(cluster) -> list[str]:
    """Return who has created the tokens."""
    return sorted(token.created_by for token in cluster.coordinator.tokens.valid())


def test_the_only_context_is_the_default_and_is_not_named(cluster, prod):
    result = kfctl("token create")
    assert creators(cluster) == ["prod"]
    assert "Cluster:" not in result.stderr


@pytest.mark.parametrize(
    ("flag", "variable", "chosen"),
    [("--context prod", "", "prod"), ("", "staging", "staging"), ("--context prod", "staging", "prod")],
)
def test_a_flag_or_else_the_variable_chooses(cluster, both, flag, variable, chosen):
    result = kfctl(f"{flag} token create -o json", KUBEFORT_CONTEXT=variable)
    assert creators(cluster) == [chosen]
    assert result.stderr.startswith(f"Cluster: {chosen}\n")
    assert json.loads(result.stdout)


@pytest.mark.parametrize("line", ["doctor", "operator revoke alice", "--context qa status", "--context qa doctor"])
def test_without_a_known_name_kfctl_lists_the_names(unusable_contexts, line):
    result = kfctl(line, "y\n")
    assert result.exit_code != 0
    assert result.stderr.startswith("error: ")
    assert "prod, staging" in result.stderr


def test_a_context_and_a_file_contradict_each_other(unusable_contexts):
    by_variables = kfctl("status", KUBEFORT_CONTEXT="prod", KUBEFORT_CONFIG="x.json")
    for result in (kfctl("--context prod --kfctl-config x.json status"), by_variables):
        assert (result.exit_code, "found both" in result.stderr) == (1, True)


@pytest.mark.parametrize("name", ["../x", "a/b", "", ".hidden", "Prod", "-x", "a b", "a\n", "x" * 64])
def test_invalid_names_are_rejected(name: str) -> None:
    with pytest.raises(InvalidInput):
        contexts.choose(contexts.ConfigFlags(name), "operator request", {})


@pytest.mark.parametrize("line", ["status --help", "version --client", "config schema", "completion bash"])
def test_a_command_without_a_cluster_needs_no_choice(unusable_contexts, line):
    assert kfctl(line).exit_code == 0


def test_the_tables_name_real_commands() -> None:
    assert COMMANDS.keys() >= contexts.WITHOUT_CLUSTER | contexts.ON_THIS_HOST | contexts.FOR_NEW_ACCESS


@pytest.mark.usefixtures("both")
def test_the_cluster_is_named_before_a_question_and_only_for_changes() -> None:
    assert kfctl("--context prod operator revoke alice", "n\n").stderr.startswith("Cluster: prod\nRevoke")
    assert kfctl("--context prod status").stderr == ""


def test_root_on_a_host_uses_its_own_cluster(cluster, own, prod):
    assert str(paths.OPERATOR_CONFIG) in kfctl("token create").stderr
    assert creators(cluster) == ["own"]
    assert kfctl("--context prod token create").stderr.startswith("Cluster: prod\n")
    assert creators(cluster) == ["own", "prod"]


def test_another_user_on_a_host_uses_a_context(cluster, own, prod, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    kfctl("token create")
    assert creators(cluster) == ["prod"]


@pytest.mark.parametrize("command", [*sorted(contexts.ON_THIS_HOST), "restore", "support-bundle"])
def test_a_command_for_this_host_never_uses_a_context(directory, command):
    files.write(directory / "prod.json", "")
    parameters = {"source": "backup.tar", "local": True}
    chosen = contexts.choose(contexts.ConfigFlags(), command, parameters)
    assert chosen is not None
    assert (chosen.path, chosen.is_remote) == (paths.OPERATOR_CONFIG, False)
    with pytest.raises(Refused):
        contexts.choose(contexts.ConfigFlags("prod"), command, parameters)


def test_init_under_sudo_does_not_replace_a_context_of_the_user(tmp_path: Path) -> None:
    flags = contexts.ConfigFlags(file=tmp_path / "alice/.config/kubefort/prod.json")
    with pytest.raises(Refused):
        contexts.choose(flags, "init", {})


@pytest.mark.usefixtures("prod")
def test_the_cluster_is_named_while_access_to_another_is_pending() -> None:
    assert kfctl("--context staging operator request").exit_code == 0
    assert kfctl("token create").stderr == "Cluster: prod\n"


def test_the_wheel_does_not_advise_to_take_over_the_file_of_root(monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(_: Path) -> bytes:
        raise PermissionError

    monkeypatch.setattr(contexts, "is_standalone", lambda: True)
    monkeypatch.setattr(Path, "read_bytes", deny)
    assert "operator request" in kfctl("nodes").stderr


def test_a_support_bundle_does_not_take_this_host_for_a_remote_one_of_the_same_name(
    cluster, prod, tmp_path, monkeypatch
):
    cluster.stop_agent("cp1")
    monkeypatch.setattr(socket, "gethostname", lambda: "cp1")
    monkeypatch.setattr(support_bundle, "stream_lines", lambda *_: pytest.fail("kfctl has collected from this host"))
    result = kfctl(f"--context prod support-bundle --output-file {tmp_path / 'support.tar.gz'}")
    assert "cp1: incomplete" in result.stderr


def test_each_cluster_has_its_own_downloads_in_the_cache(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", ".")  # a download would delete ./kubefort/venv
    monkeypatch.setenv("HOME", "/home/alice")
    downloads = set()
    for name in ("prod", "staging"):
        with contexts.using(contexts.ChosenConfig(directory / f"{name}.json", name, is_remote=True)):
            downloads.add(bundles._downloads())
    assert [path.parent for path in downloads] == [Path("/home/alice/.cache/kubefort")] * 2


def test_getting_access_creates_private_contexts(cluster, directory, tmp_path):
    csr, grant = tmp_path / "csr", tmp_path / "grant.json"
    for name, flag in (("alice", ""), ("bob", "--context qa")):
        csr.write_text(kfctl(f"{flag} operator request").stdout)
        grant.write_text(cluster.kfctl("operator", "create", name, "--csr", csr).stdout)
        assert kfctl(f"operator accept {grant}").exit_code == 0
    modes = {path.name: path.stat().st_mode & 0o777 for path in (directory, *directory.iterdir())}
    assert modes == {"kubefort": 0o700, "default.json": 0o600, "qa.json": 0o600}
    assert kfctl("--context qa nodes").exit_code == 0


@pytest.mark.parametrize("flag", ["", "--context prod"])
@pytest.mark.parametrize("command", ["request", "accept grant.json"])
def test_getting_access_overwrites_no_context(directory: Path, flag: str, command: str) -> None:
    credentials.save(directory / "prod.json", credentials.admitted("127.0.0.1:1", of_another_cluster("a")))
    before = {path: path.read_bytes() for path in directory.iterdir()}
    assert kfctl(f"{flag} operator {command}").exit_code == 1
    assert {path: path.read_bytes() for path in directory.iterdir()} == before


def test_a_hint_is_unchanged_and_a_note_names_the_cluster(both):
    *_, shown, note = kfctl("--context prod token delete zzzzzz").stderr.splitlines()
    assert shown.strip() == "run `kfctl token list`"
    assert "`kfctl --context prod`" in note
    assert "--context" not in kfctl("token delete zzzzzz", KUBEFORT_CONTEXT="prod").stderr


def test_a_failed_operation_names_the_cluster(cluster, both):
    cluster.api.add(pod("bare", "w1", owner=""))
    result = kfctl("--context prod node drain w1 --yes")
    assert cluster.operation().status == "failed"
    assert "`kfctl --context prod`" in result.stderr


@pytest.mark.usefixtures("both")
def test_a_result_has_the_note_if_the_variable_names_another_cluster() -> None:
    (note,) = kfctl("--context prod status", KUBEFORT_CONTEXT="staging").stderr.splitlines()
    assert "`kfctl --context prod`" in note
    assert "staging" in note
    assert kfctl("--context prod status", KUBEFORT_CONTEXT="prod").stderr == ""


@pytest.mark.usefixtures("own", "prod")
def test_a_result_has_the_note_on_a_host_of_another_cluster() -> None:
    assert str(paths.OPERATOR_CONFIG) in kfctl("--context prod nodes").stderr


def test_version_without_a_choice_prints_that_of_kfctl(both):
    result = kfctl("version -o json")
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"kfctl": kubefort.__version__})
    assert "prod, staging" in result.stderr
    assert "coordinator" in json.loads(kfctl("--context prod version -o json").stdout)


def test_fixes_name_the_cluster_unless_they_are_for_a_host(cluster, both):
    script = fixes.run(*fixes.script("touch a\nkfctl apply -f a"))
    todo = (fixes.kfctl("node", "unpause", "w1"), fixes.kfctl("restore", host="cp1"), script)
    problem = Finding("Novel", "a problem", fixes=todo)
    calls.edit_answers(cluster, "GetOverview", "overview", lambda overview: {**overview, "findings": [problem]})
    findings = json.loads(kfctl("--context prod doctor -o json").stdout)
    (novel,) = [finding for finding in findings if finding["reason"] == "Novel"]
    assert [" ".join(fix["arguments"]) for fix in novel["fixes"]] == [
        "kfctl --context prod node unpause w1",
        "kfctl restore",
        "sh -c touch a\nkfctl --context prod apply -f a",
    ]


@pytest.fixture
def unreachable(cluster, own: None, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this host one of several coordinators of its own cluster, with the context "far" for one that is down."""
    files.write(paths.REPLICA, "")
    files.write(paths.IDENTITY / "ca.crt", cluster.coordinator.pki.fleet_bundle)
    credentials.save(directory / "far.json", credentials.admitted(f"{FAR}:7444", of_another_cluster("a")))

    def fail(*_: object, **__: object) -> None:
        pytest.fail("kfctl has used this host's state for another cluster")

    monkeypatch.setattr(coordinator_setup, "call", fail)
    monkeypatch.setattr(probes, "stored_spec", fail)
    monkeypatch.setattr(probes, "ask", lambda *_: asyncio.sleep(0, probes.AddressResponse()))
    for name in ("local.disks.Disks", "local.full_disks.find", "actions.diagnostics.doctor.stored_spec"):
        monkeypatch.setattr(f"kfctl.{name}", fail)


def test_a_remote_cluster_is_not_mixed_with_this_host(cluster, unreachable):
    requests = calls.record(cluster)
    for line in (
        "status",
        "doctor",
        "restore --yes",
        "node power on w1",
        "etcd snapshot list",
        "accept-data w1 --yes",
        "address set --all --yes",
        f"address reconnect {FAR}",
        "support-bundle",
        "etcd defrag --quota 4Gi --dry-run",
    ):
        result = kfctl(f"--context far {line}")
        assert (result.exit_code != 0, f"{FAR}:7444" in result.output, requests) == (True, True, []), line


@pytest.mark.usefixtures("unreachable")
def test_a_file_is_remote_if_it_has_another_fleet_ca(directory: Path, tmp_path: Path) -> None:
    for source, is_remote in ((directory / "far.json", True), (paths.OPERATOR_CONFIG, False)):
        files.write(tmp_path / "copy.json", source.read_bytes())
        chosen = contexts.choose(contexts.ConfigFlags(file=tmp_path / "copy.json"), "status", {})
        assert chosen is not None
        assert chosen.is_remote == is_remote


async def test_a_remote_cluster_gets_no_path_or_download_of_this_host(tmp_path: Path) -> None:
    paths.COORDINATOR.mkdir(parents=True)
    assert coordinator_setup.is_root_on_coordinator()
    with contexts.using(contexts.ChosenConfig(tmp_path / "far.json", "far", is_remote=True)):
        assert not coordinator_setup.is_root_on_coordinator()
        assert not await staging._leader_can_read(None, tmp_path, [])  # type: ignore[arg-type]


def test_another_version_is_reported_once_and_before_an_error(cluster, prod):
    calls.pretend_version(cluster, "9.9.9")
    result = kfctl("node drain w1 --yes -o json")  # connects twice
    assert (result.exit_code, result.stderr.count("warning:")) == (0, 1)
    assert "9.9.9" not in result.stdout

    warning, error, *_ = kfctl("node cordon w9").stderr.splitlines()
    assert kubefort.__version__ in warning
    assert "9.9.9" in warning
    assert error == "error: there is no host w9"


def test_commands_that_work_without_a_leader_report_another_version(cluster, prod):
    calls.pretend_version(cluster, "9.9.9")
    for line in ("etcd defrag --quota 4Gi --dry-run", "address reconnect 127.0.0.1 --dry-run", "shutdown --yes"):
        assert kfctl(line).stderr.count("the coordinator has 9.9.9") == 1, line


def test_the_same_version_is_not_reported(prod):
    assert kfctl("status").stderr == ""
