"""`kfctl kubeconfig` and `kfctl operator`: the files that they read and write, and what they report."""

import errno
import os
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result
from kfctl.actions.access import addresses, kubeconfig, operators
from kfctl.api import credentials
from kfctl.cli import contexts
from kfctl.main import cli
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm import documents
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.system import paths, user_files

from tests.support.kfctl import calls


def run(config: Path, *arguments: str) -> Result:
    return CliRunner().invoke(cli, ["--kfctl-config", str(config), *arguments])


def fail_stat(monkeypatch: pytest.MonkeyPatch, directory: Path, code: int) -> None:
    """Make `stat` fail with an errno for every path that begins with `directory`."""
    stat = os.stat

    def failing(path: Any, **options: Any) -> os.stat_result:
        if str(path).startswith(str(directory)):
            raise OSError(code, os.strerror(code), str(path))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing)


def test_kubeconfigs_of_two_clusters_with_one_name_share_no_name(simulate):
    def names(cluster, flags):
        document = yaml.safe_load(cluster.kfctl(f"kubeconfig {flags}").stdout)
        (context,) = document["contexts"]
        assert context["context"] == {"cluster": document["clusters"][0]["name"], "user": document["users"][0]["name"]}
        assert document["current-context"] == context["name"]
        return {context["name"], *context["context"].values()}

    first = simulate(1, 2)
    own_names = {flags: names(first, flags) for flags in ("", "--user alice")}
    assert own_names == {flags: names(first, flags) for flags in own_names}
    other = simulate(1, 0)
    for flags in own_names:
        assert own_names[flags].isdisjoint(names(other, flags))


def test_another_server_is_still_verified(cluster):
    for server, url, tls_name in (
        ("203.0.113.1", "https://203.0.113.1:6443", "kubernetes"),
        ("https://API.example.org:8443/", "https://api.example.org:8443", "kubernetes"),
        ("https://api.example.org", "https://api.example.org:443", "kubernetes"),
        ("2001:db8::1", "https://[2001:db8::1]:6443", "kubernetes"),
        ("192.0.2.250:443", "https://192.0.2.250:443", None),
    ):
        entry = yaml.safe_load(cluster.kfctl("kubeconfig", "--server", server).stdout)["clusters"][0]["cluster"]
        assert (entry.pop("server"), entry.pop("tls-server-name", None)) == (url, tls_name)
        assert list(entry) == ["certificate-authority-data"]


def test_an_invalid_server_gets_no_certificate(cluster):
    requests = calls.record(cluster, "IssueKubeconfig")
    for server in ("", "http://a", "a:0", "a:70000", "a/path", "1.2.3.999", "[1.2]", "a b", "u@a"):
        assert (cluster.kfctl("kubeconfig", "--server", server).exit_code, requests) == (1, []), server
    assert (cluster.kfctl("kubeconfig --server a").exit_code, len(requests)) == (0, 1)


def test_several_coordinators_need_ip_addresses_of_one_family() -> None:
    assert addresses.of_coordinators(["203.0.113.1, 203.0.113.2:1", "203.0.113.1"]) == "203.0.113.1:7444,203.0.113.2:1"
    assert addresses.of_coordinators(["2001:db8::1", "[2001:db8::2]:1"]) == "[2001:db8::1]:7444,[2001:db8::2]:1"
    for values in (["a.example.org", "b.example.org"], ["203.0.113.1", "2001:db8::1"]):
        with pytest.raises(InvalidInput):
            addresses.of_coordinators(values)


def test_the_hint_for_a_kubeconfig_can_be_pasted(cluster, tmp_path):
    target = tmp_path / "Ann's $Clusters" / "admin.conf"
    result = cluster.kfctl("kubeconfig", "--output-file", target)
    assert shlex.split(result.stderr.rpartition("run: ")[2]) == ["export", f"KUBECONFIG={target}"]


def test_an_administrators_kubeconfig_renews_any_other_administrators(tmp_path: Path) -> None:
    key = identity.new_key()
    ca = CertificateAuthority.from_key(key, "kubernetes")

    def of(user: str) -> str:
        certificate = ca.sign(identity.new_csr(key, ""), user).encode()
        return yaml.safe_dump(documents.kubeconfig("a", "b", user, ca=b"CA", certificate=certificate, key=b"key"))

    for user in ("kubernetes-admin", "kubefort:operator:a:1", "kubefort:operator:a:2"):
        kubeconfig.save(tmp_path / "config", of(user))
    with pytest.raises(Refused):
        kubeconfig.save(tmp_path / "config", of("alice"))


@pytest.mark.parametrize(
    ("command", "rpc"), [("revoke alice --yes", "RevokeOperator"), ("set-role alice viewer", "SetOperatorRole")]
)
def test_access_that_remains_is_a_failure(cluster, command, rpc):
    assert cluster.kfctl("kubeconfig", config=cluster.add_operator("alice", "admin")).exit_code == 0
    cluster.power_off("cp1")
    answers = []
    cluster.simulation.tap.after[rpc] = lambda answer: answers.append(answer) or answer
    result = cluster.kfctl(f"operator {command}")
    assert (result.exit_code, result.stdout) == (1, "")
    remaining = answers[-1].remaining_access
    assert "kubeconfig" in remaining.message
    assert remaining.message in result.stderr
    assert remaining.hint.splitlines()[0] in result.stderr


def test_revoke_names_what_only_a_rotation_ends(cluster):
    cluster.add_operator("alice", "admin")
    result = cluster.kfctl("operator revoke alice --yes")
    assert (result.exit_code, "kfctl certs rotate ca" in result.stderr) == (0, True)


def test_files_from_windows_give_access_at_another_address(cluster, tmp_path):
    def save_like_notepad(path: Path, text: str) -> str:
        path.write_text(text, encoding="utf-8-sig", newline="\r\n")
        return str(path)

    config = tmp_path / "alice.json"
    csr = save_like_notepad(tmp_path / "csr", run(config, "operator", "request").stdout)
    save_like_notepad(operators.key_file(config), operators.key_file(config).read_text())
    grant = save_like_notepad(tmp_path / "grant", cluster.kfctl("operator", "create", "alice", "--csr", csr).stdout)
    assert cluster.kfctl("operator", "accept", grant, "--address", "127.0.0.1:7444", config=config).exit_code == 0
    save_like_notepad(config, config.read_text())
    assert cluster.kfctl("operator list", config=config).exit_code == 0
    assert credentials.read(config).address == "127.0.0.1:7444"


@pytest.mark.parametrize(
    ("content", "named"),
    [("-----BEGIN".encode("utf-16"), "UTF-8"), (b"a" * (user_files.MAX_KEY_BYTES + 1), "256 KiB")],
    ids=["UTF-16", "too large"],
)
def test_a_file_that_cannot_be_read_is_refused(cluster, tmp_path: Path, content: bytes, named: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    for result in (
        cluster.kfctl("operator", "create", "alice", "--csr", file),
        run(tmp_path / "alice.json", "operator", "accept", str(file)),
        run(file, "operator", "list"),
    ):
        assert (result.exit_code, named in result.stderr) == (1, True)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_a_failing_stat_overwrites_no_private_key(tmp_path: Path, code: int) -> None:
    config = tmp_path / "alice.json"
    run(config, "operator", "request")
    key = operators.key_file(config).read_text()
    with pytest.MonkeyPatch.context() as patch:
        fail_stat(patch, operators.key_file(config), code)
        assert run(config, "operator", "request").exit_code == 1
    assert operators.key_file(config).read_text() == key


def test_a_user_who_cannot_enter_roots_directory_is_told_how_to_get_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", tmp_path / "kfctl.json")
    monkeypatch.setattr(paths, "COORDINATOR", tmp_path / "coordinator")
    fail_stat(monkeypatch, paths.COORDINATOR, errno.EACCES)
    with pytest.raises(Unavailable):
        credentials.load(paths.OPERATOR_CONFIG)


def test_root_stays_with_its_own_cluster_if_the_disk_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("OPERATOR_CONFIG", "IDENTITY", "SPEC", "COORDINATOR", "DISK_RECORDS"):
        monkeypatch.setattr(paths, name, tmp_path / "disk" / name)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    contexts.directory().mkdir()
    (contexts.directory() / "prod.json").touch()
    fail_stat(monkeypatch, tmp_path / "disk", errno.EIO)
    assert contexts.path_without_flags() == paths.OPERATOR_CONFIG


def test_yes_and_force_do_not_abandon_volumes(cluster):
    for host, flag, abandons in (("w1", "--force", False), ("w2", "--abandon-volumes", True)):
        assert cluster.kfctl_on("coordinator", f"node remove {host} --no-drain --yes {flag}").exit_code == 0
        assert calls.stored_arguments(cluster, "reset").abandon_volumes == abandons
