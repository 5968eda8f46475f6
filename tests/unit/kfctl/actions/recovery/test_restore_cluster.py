"""On a new host, `kfctl restore` checks before it changes anything, asks once, and continues an interrupted run."""

import contextlib
import datetime
import json
import os
import socket
import ssl
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.actions.recovery import backup, restore_cluster
from kfctl.actions.upgrades import bundles
from kfctl.local import probes, this_host
from kfctl.main import cli
from kubefort.model import document
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.operations.restore import PLAN, RestorePlan, StoredState
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.system import files, paths
from msgspec.structs import replace

from tests.support.kfctl import restores
from tests.support.kfctl.cli import fake_binary

SOURCE = "/backups/backup.tar"


@pytest.fixture(autouse=True)
def started(binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[RestorePlan]:
    """Fake a new host, and return the plans for which the coordinator was started."""
    plans: list[RestorePlan] = []

    async def finish(plan: RestorePlan, *_: object) -> bool:
        plans.append(plan)
        return True

    async def address(*_: object, **__: object) -> str:
        return "192.0.2.9"

    for name in ("RUN", "INCOMING", "COORDINATOR", "IDENTITY", "STATE"):
        monkeypatch.setattr(paths, name, tmp_path if name == "STATE" else tmp_path / name)
    for name in ("DATABASE", "REPLICA"):
        monkeypatch.setattr(paths, name, paths.COORDINATOR / name)
    files.write(tmp_path / "plan", document.encode(restores.plan(SOURCE)))
    files.write(
        tmp_path / "state",
        document.encode(StoredState("127.0.0.1", ReplicaStatus({"cp1": "127.0.0.1"}), restores.CA.certificate)),
    )
    prepare = f'mkdir -p "$2"; touch "$2/DATABASE"; cat {tmp_path}/plan'
    fake_binary(
        binaries, "kubefort-coordinator", f'case "$*" in *describe*) cat {tmp_path}/state;; *) {prepare};; esac'
    )
    fake_binary(binaries, "kubefort-agent", "echo []")
    monkeypatch.setenv("KUBEFORT_PASSPHRASE", "secret")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(this_host, "advertise_address", address)
    monkeypatch.setattr(this_host, "hostname", lambda: "new1")
    monkeypatch.setattr(probes, "PORTS", ())
    monkeypatch.setattr(restore_cluster, "finish", finish)
    return plans


def run(*words: str, source: str = SOURCE, lost: str = "cp1", input: str = "") -> Result:
    config = str(paths.STATE / "kfctl.json")
    return CliRunner().invoke(cli, ["--kfctl-config", config, "restore", source, f"--lost={lost}", *words], input=input)


def is_untouched() -> bool:
    return not paths.COORDINATOR.exists() and not paths.INCOMING.exists()


def test_a_dry_run_and_a_no_say_what_is_lost_and_leave_nothing(started: list[RestorePlan]) -> None:
    for result, code in ((run("--dry-run"), 0), (run(input="n\n"), 1)):
        assert (result.exit_code, "after noon" in result.output) == (code, True), result.output
        assert (is_untouched(), started) == (True, [])


def test_an_unverified_backup_is_used_only_after_a_question(tmp_path: Path, started: list[RestorePlan]) -> None:
    stored = StoredState(
        "127.0.0.1", ReplicaStatus({"cp1": "127.0.0.1"}), restores.CA.certificate, unverified="the doubt"
    )
    files.write(tmp_path / "state", document.encode(stored))
    result = run(input="n\n")
    assert (result.exit_code, "the doubt" in result.output) == (1, True)
    assert "prepare-restore" not in (tmp_path / "calls").read_text()
    assert (run(input="y\ny\n").exit_code, len(started)) == (0, 1)


def test_yes_accepts_an_unverified_backup_only_with_its_own_flag(tmp_path: Path, started: list[RestorePlan]) -> None:
    stored = StoredState(
        "127.0.0.1", ReplicaStatus({"cp1": "127.0.0.1"}), restores.CA.certificate, unverified="the doubt"
    )
    files.write(tmp_path / "state", document.encode(stored))
    for flags in (["--yes"], ["--yes", "--dry-run"], ["--yes", "--output=json"]):
        result = run(*flags)
        assert result.exit_code == 1
        assert "--allow-unverified-backup" in result.output
    assert run("--allow-unverified-backup", input="n\n").exit_code == 1, "the flag answers no question"
    assert "prepare-restore" not in (tmp_path / "calls").read_text()
    assert is_untouched()
    assert run("--yes", "--allow-unverified-backup").exit_code == 0
    assert len(started) == 1


def test_yes_does_not_take_a_silent_host_for_lost(started: list[RestorePlan]) -> None:
    result = run("--yes", lost="")
    assert (result.exit_code, "--lost cp1" in result.stderr, is_untouched(), started) == (1, True, True, [])


def test_a_second_run_continues_without_the_backup_or_a_question(started: list[RestorePlan], binaries: Path) -> None:
    assert run(input="y\n").output.count("[y/N]") == 1
    fake_binary(binaries, "kubefort-coordinator", "exit 1")
    assert run().exit_code == 0
    assert started == [restores.plan(SOURCE)] * 2
    assert (run(source="/other").exit_code, run("--vip=192.0.2.7").exit_code, len(started)) == (1, 1, 2)


def test_a_restore_that_has_ended_unseen_does_not_hide_a_later_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ended(plan: RestorePlan, *_: object) -> bool:
        files.write(paths.COORDINATOR / PLAN, document.encode(replace(plan, finished=True)))
        return False

    assert run("--yes").exit_code == 0
    monkeypatch.setattr(restore_cluster, "finish", ended)
    result = run("--yes")
    assert (result.exit_code, "systemctl start kubefort-coordinator" in result.stderr) == (1, True), result.output


def test_the_secret_is_one_line_with_every_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBEFORT_PASSPHRASE", "from a file\n")
    (tmp_path / "keys").write_bytes(b"# newer\nAGE-SECRET-KEY-1A\n# older\nAGE-SECRET-KEY-1B \r\n")
    assert backup.secret_to_decrypt(None) == "from a file"
    assert backup.secret_to_decrypt(tmp_path / "keys") == "AGE-SECRET-KEY-1A AGE-SECRET-KEY-1B"


def test_a_host_with_a_coordinator_is_refused(started: list[RestorePlan]) -> None:
    files.write(paths.DATABASE, "state")
    assert (run("--yes").exit_code, paths.DATABASE.read_text(), started) == (1, "state", [])


def test_keys_without_state_are_set_aside(tmp_path: Path) -> None:
    files.write(paths.COORDINATOR / "ca.key", "key")
    assert run("--yes").exit_code == 0
    assert (tmp_path / "COORDINATOR.before-restore/ca.key").read_text() == "key"


@pytest.mark.parametrize(("is_own", "days"), [(True, 1.0), (True, -1e-5), (False, 1.0), (False, -1e-5)])
def test_only_a_server_with_a_certificate_of_the_cluster_stops_the_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_own: bool, days: float
) -> None:
    def answer() -> None:
        with server.accept()[0] as connection, contextlib.suppress(OSError):
            tls.wrap_socket(connection, server_side=True).close()

    key, tls = identity.new_key(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca = restores.CA if is_own else CertificateAuthority.from_key(identity.new_key(), "kubernetes")
    signed = ca.sign(identity.new_csr(key, "api"), "api", usages=("server",), lifetime=datetime.timedelta(days))
    files.write(tmp_path / "server.pem", key + signed)
    tls.load_cert_chain(tmp_path / "server.pem")
    monkeypatch.setattr(probes, "PROBE_S", 60.0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=answer, daemon=True).start()
        monkeypatch.setattr(probes, "PORTS", (server.getsockname()[1],))
        result = run("--yes")
    assert (result.exit_code, "[OldControlPlane]" in result.output, is_untouched()) == (is_own, is_own, is_own)


def test_a_missing_bundle_is_downloaded_and_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, started: list[RestorePlan]
) -> None:
    def download(*_: object, **__: object) -> Path:
        files.write(tmp_path / "plan", document.encode(restores.plan(SOURCE)))
        return tmp_path / "bundle"

    files.write(tmp_path / "plan", document.encode(replace(restores.plan(SOURCE), missing_bundles=("v1.36.2",))))
    monkeypatch.setattr(bundles, "download", download)
    assert "Download Kubernetes v1.36.2" in run("--dry-run").output
    assert (run("--yes").exit_code, started) == (0, [restores.plan(SOURCE)])


def test_the_host_gets_its_address_in_the_network_of_the_backup(
    binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def address(near: tuple[str, ...]) -> str:
        return "192.168.56.12" if "192.168.56.11" in near else "10.0.2.15"

    monkeypatch.setattr(this_host, "advertise_address", address)
    files.write(tmp_path / "plan", document.encode(replace(restores.plan(SOURCE), lost=("192.168.56.11",))))
    prepare = f'tail -n 1 >{tmp_path}/request; mkdir -p "$2"; cat {tmp_path}/plan'
    script = f'case "$*" in *describe*) cat {tmp_path}/state;; *) {prepare};; esac'
    fake_binary(binaries, "kubefort-coordinator", script)
    assert run("--dry-run").exit_code == 0
    assert json.loads((tmp_path / "request").read_text())["facts"]["address"] == "192.168.56.12"
