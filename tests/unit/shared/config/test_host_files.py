"""Validation of `files`, `registries` and `proxy`, and reading of the files that they name."""

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest
from kubefort.config import host_files, loader
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostFile, Registry, Volume
from kubefort.model.settings.host_files import files_for, users


def errors(**settings: Any) -> list[str]:
    return loader.problems(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}), "f")[1]


@pytest.mark.parametrize(
    "path",
    [
        *("audit.yaml", "/etc", "/etc/../root/x", "/etc/a b", "/etc/x/", "/proc/sys/x", "/var/lib/etcd/member/wal"),
        *("/etc/kubernetes/pki/ca.key", "/etc/kubernetes/manifests/etcd.yaml", "/var/lib/kubelet/config.yaml"),
    ],
)
def test_malformed_or_managed_path_is_refused(path: str) -> None:
    (error,) = errors(files=[{"path": path, "content": ""}])
    assert "files[0].path" in error


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({"files": [{"path": "/etc/a"}]}, "files[0]"),
        ({"files": [{"path": "/etc/a", "source": "a", "content": ""}]}, "files[0]"),
        ({"files": [{"path": "/etc/a", "source": "a", "mode": "4755"}]}, "files[0].mode"),
        ({"files": [{"path": "/etc/a", "source": "a"}, {"path": "/etc/a/b", "source": "a"}]}, "files[1].path"),
        ({"registries": {"../x": {}}}, "registries.../x"),
        ({"registries": {"https://a.example": {}}}, "registries.https://a.example"),
        ({"registries": {"a.example": {"username": "u"}}}, "registries.a.example"),
        ({"registries": {"a.example": {"mirrors": ["https://u:HIDDEN@m"]}}}, "registries.a.example.mirrors[0]"),
        ({"registries": {"a.example": {"mirrors": ['https://m"]\nx']}}}, "registries.a.example.mirrors[0]"),
        ({"proxy": {"httpProxy": "http://u:HIDDEN@proxy"}}, "proxy.httpProxy"),
        ({"proxy": {"httpProxy": "http://proxy", "noProxy": ["a\nLD_PRELOAD=x"]}}, "proxy.noProxy[0]"),
        ({"proxy": {}}, "proxy"),
    ],
)
def test_error_names_the_setting_but_no_password(settings: dict[str, Any], path: str) -> None:
    (error,) = errors(**settings)
    assert f" {path}: " in error
    assert "HIDDEN" not in error


def test_files_are_read_relative_to_the_directory_and_references_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "policy").write_bytes(b"\xff")
    files = (HostFile("/etc/a", "policy"), HostFile("/etc/b", "stored:" + "0" * 32))
    assert host_files.read(Cluster("v1.34.3", files=files), tmp_path) == {"policy": b"\xff"}


@pytest.mark.parametrize(
    "registry",
    [Registry(ca_file="blank"), Registry(ca_file="missing"), Registry(ca_file="/dev/zero"), Registry((), "u", "blank")],
)
def test_unusable_file_is_refused(tmp_path: Path, registry: Registry) -> None:
    (tmp_path / "blank").write_text("\n")
    with pytest.raises(InvalidInput):
        host_files.read(Cluster("v1.34.3", registries={"a.example": registry}), tmp_path)


def test_worker_gets_only_the_files_that_it_needs() -> None:
    files = (HostFile("/etc/secret", "a"), HostFile("/etc/resolv.pods", "b"), HostFile("/etc/c", "c", all_hosts=True))
    cluster = Cluster("v1.34.3", files=files, kubelet={"resolvConf": "/etc/resolv.pods"})
    assert (files_for(cluster, "control-plane"), files_for(cluster, "worker")) == (files, files[1:])


def test_component_uses_a_file_under_the_path_of_its_volume() -> None:
    volume, file = Volume("a", "/srv/audit/", "/audit"), HostFile("/srv/audit/policy.yaml", "a")
    settings = ComponentSettings(extra_args={"audit-policy-file": "/audit/policy.yaml"}, extra_volumes=(volume,))
    cluster = Cluster("v1.34.3", components={"kube-apiserver": settings})
    assert (users(cluster, file), users(cluster, HostFile("/srv/audit/policy", "a"))) == ({"kube-apiserver"}, set())


def test_authentication_configuration_must_allow_the_health_checks(tmp_path: Path) -> None:
    flags = {"kube-apiserver": ComponentSettings(extra_args={"authentication-config": "/etc/a"})}
    files = (HostFile("/etc/a", "a"),)
    whole, only_files = Cluster("v1.34.3", components=flags, files=files), Cluster("v1.34.3", files=files)
    (tmp_path / "a").write_text("anonymous: {enabled: true, conditions: [path: /livez, path: /readyz]}")
    assert host_files.read(whole, tmp_path).keys() == {"a"}
    (tmp_path / "a").write_text("anonymous: {enabled: false}")
    for cluster, current in ((whole, None), (only_files, whole)):
        with pytest.raises(InvalidInput):
            host_files.read(cluster, tmp_path, current)


@pytest.mark.parametrize(
    ("version", "content", "valid"),
    [
        ("v1.34.0", "apiVersion: apiserver.config.k8s.io/v1", True),
        ("v1.33.4", "apiVersion: apiserver.config.k8s.io/v1", False),
        ("v1.29.4", "apiVersion: apiserver.config.k8s.io/v1beta1", False),
        ("v1.34.0", "jwt: [issuer: {url: 'https://a'}]", True),
        ("v1.34.0", "jwt: [issuer: {url: 'http://a'}]", False),
        ("v1.34.0", "jwt: [issuer: {url: 'https://a', certificateAuthority: /etc/ca.crt}]", False),
    ],
)
def test_authentication_configuration_must_let_the_api_server_start(
    version: str, content: str, valid: bool, tmp_path: Path
) -> None:
    flags = {"kube-apiserver": ComponentSettings(extra_args={"authentication-config": "/etc/a"})}
    (tmp_path / "a").write_text(content)
    with contextlib.nullcontext() if valid else pytest.raises(InvalidInput):
        host_files.read(Cluster("", components=flags, files=(HostFile("/etc/a", "a"),)), tmp_path, Cluster(version))


def test_authentication_configuration_is_checked_for_the_version_that_the_file_upgrades_to(tmp_path: Path) -> None:
    flags = {"kube-apiserver": ComponentSettings(extra_args={"authentication-config": "/etc/a"})}
    (tmp_path / "a").write_text("apiVersion: apiserver.config.k8s.io/v1")
    file = Cluster("v1.34", components=flags, files=(HostFile("/etc/a", "a"),))
    assert host_files.read(file, tmp_path, Cluster("v1.33.4")).keys() == {"a"}


@pytest.mark.parametrize("mirrored", ["docker.io", "_default"])
def test_credentials_that_displace_a_mirrors_are_a_warning(mirrored: str) -> None:
    registries = {mirrored: Registry(("https://m.example",)), "m.example": Registry(username="a", password_file="a")}
    assert [*host_files.warnings(Cluster("v1.34.3", registries=registries))] == []
    registries["docker.io"] = Registry(registries.get("docker.io", Registry()).mirrors, username="b", password_file="b")
    found = host_files.warnings(Cluster("v1.34.3", registries=registries))
    assert [problem.path for problem in found] == ["registries.docker.io.username"]
