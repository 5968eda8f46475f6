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
from kubefort.v1 import control_pb2

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, Running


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


def test_kubeconfigs_of_two_clusters_with_one_name_share_no_name(kfctl: Kfctl, tmp_path: Path) -> None:
    def names(text: str) -> set[str]:
        document = yaml.safe_load(text)
        (context,) = document["contexts"]
        assert context["context"] == {"cluster": document["clusters"][0]["name"], "user": document["users"][0]["name"]}
        assert document["current-context"] == context["name"]
        return {context["name"], *context["context"].values()}

    with Running(FakeCoordinator()) as other:
        credentials.save(tmp_path / "other.json", other.operator())
        for flags in ((), ("--user", "alice")):
            own_names = names(kfctl("kubeconfig", *flags).stdout)
            assert own_names == names(kfctl("kubeconfig", *flags).stdout)
            assert own_names.isdisjoint(names(run(tmp_path / "other.json", "kubeconfig", *flags).stdout))


@pytest.mark.parametrize(
    ("server", "url", "tls_name"),
    [
        ("203.0.113.1", "https://203.0.113.1:6443", "kubernetes"),
        ("https://API.example.org:8443/", "https://api.example.org:8443", "kubernetes"),
        ("https://api.example.org", "https://api.example.org:443", "kubernetes"),
        ("2001:db8::1", "https://[2001:db8::1]:6443", "kubernetes"),
        ("10.0.0.100:443", "https://10.0.0.100:443", None),
    ],
)
def test_another_server_is_still_verified(kfctl: Kfctl, server: str, url: str, tls_name: str | None) -> None:
    cluster = yaml.safe_load(kfctl("kubeconfig", "--server", server).stdout)["clusters"][0]["cluster"]
    assert (cluster.pop("server"), cluster.pop("tls-server-name", None)) == (url, tls_name)
    assert list(cluster) == ["certificate-authority-data"]


@pytest.mark.parametrize("server", ["", "http://a", "a:0", "a:70000", "a/path", "1.2.3.999", "[1.2]", "a b", "u@a"])
def test_an_invalid_server_gets_no_certificate(kfctl: Kfctl, fake: FakeCoordinator, server: str) -> None:
    assert kfctl("kubeconfig", "--server", server).exit_code == 1
    assert not fake.requests("IssueKubeconfig")


def test_several_coordinators_need_ip_addresses_of_one_family() -> None:
    assert addresses.of_coordinators(["203.0.113.1, 203.0.113.2:1", "203.0.113.1"]) == "203.0.113.1:7444,203.0.113.2:1"
    assert addresses.of_coordinators(["2001:db8::1", "[2001:db8::2]:1"]) == "[2001:db8::1]:7444,[2001:db8::2]:1"
    for values in (["a.example.org", "b.example.org"], ["203.0.113.1", "2001:db8::1"]):
        with pytest.raises(InvalidInput):
            addresses.of_coordinators(values)


def test_the_hint_for_a_kubeconfig_can_be_pasted(kfctl: Kfctl, tmp_path: Path) -> None:
    target = tmp_path / "Ann's $Clusters" / "admin.conf"
    result = kfctl("kubeconfig", "--output-file", str(target))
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


@pytest.mark.parametrize("command", [("revoke", "admin@laptop", "--yes"), ("set-role", "admin@laptop", "viewer")])
def test_access_that_remains_is_a_failure(command: tuple[str, ...], tmp_path: Path) -> None:
    remaining = control_pb2.RemainingAccess(message="its kubeconfigs may still work", hint="repair the API")

    class WithoutApi(FakeCoordinator):
        async def RevokeOperator(self, request: Any, context: Any) -> control_pb2.RevokeOperatorResponse:
            return control_pb2.RevokeOperatorResponse(remaining_access=remaining)

        async def SetOperatorRole(self, request: Any, context: Any) -> control_pb2.SetOperatorRoleResponse:
            return control_pb2.SetOperatorRoleResponse(remaining_access=remaining)

    with Running(WithoutApi()) as coordinator:
        credentials.save(tmp_path / "kfctl.json", coordinator.operator())
        result = run(tmp_path / "kfctl.json", "operator", *command)
    assert (result.exit_code, result.stdout) == (1, "")
    assert remaining.message in result.stderr
    assert remaining.hint in result.stderr


def test_revoke_names_what_only_a_rotation_ends(kfctl: Kfctl) -> None:
    result = kfctl("operator", "revoke", "admin@laptop", "--yes")
    assert (result.exit_code, "kfctl certs rotate ca" in result.stderr) == (0, True)


def test_files_from_windows_give_access_at_another_address(kfctl: Kfctl, coordinator: Running, tmp_path: Path) -> None:
    def save_like_notepad(path: Path, text: str) -> str:
        path.write_text(text, encoding="utf-8-sig", newline="\r\n")
        return str(path)

    config = tmp_path / "alice.json"
    csr = save_like_notepad(tmp_path / "csr", run(config, "operator", "request").stdout)
    save_like_notepad(operators.key_file(config), operators.key_file(config).read_text())
    grant = save_like_notepad(tmp_path / "grant", kfctl("operator", "create", "alice", "--csr", csr).stdout)
    address = f"localhost:{coordinator.operator().address.rpartition(':')[2]}"
    assert run(config, "operator", "accept", grant, "--address", address).exit_code == 0
    save_like_notepad(config, config.read_text())
    assert run(config, "operator", "list").exit_code == 0
    assert credentials.read(config).address == address


@pytest.mark.parametrize(
    ("content", "named"),
    [("-----BEGIN".encode("utf-16"), "UTF-8"), (b"a" * (user_files.MAX_KEY_BYTES + 1), "256 KiB")],
    ids=["UTF-16", "too large"],
)
def test_a_file_that_cannot_be_read_is_refused(kfctl: Kfctl, tmp_path: Path, content: bytes, named: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    for result in (
        kfctl("operator", "create", "alice", "--csr", str(file)),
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


def test_yes_and_force_do_not_abandon_volumes(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    for flags in (("--force",), ("--abandon-volumes",)):
        kfctl("node", "remove", "w1", "--no-drain", "--yes", *flags)
    assert [b"abandonVolumes" in request.arguments for request in fake.requests("StartOperation")] == [False, True]
