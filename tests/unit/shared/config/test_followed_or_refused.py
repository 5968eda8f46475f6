"""A setting is followed or refused, and no more is refused than the reason needs."""

from typing import Any

import pytest
import yaml
from kubefort.config import loader
from kubefort.config.node_settings import change_errors, host_errors
from kubefort.config.validation import validate
from kubefort.model.settings import http_proxy
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostFile, HostKubelet
from kubefort.model.settings.host_files import files_for

from tests.support.paths import REPOSITORY

DATA = REPOSITORY / "tests/data/hosts"
LOGIN = "{username: a, passwordFile: b}"
UUID = "4c4c4544-0042-3510-8054-b7c04f4d3232"

UPLOADS = (
    "etcdSnapshots: {s3: {bucket: abc}, recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]}"
)


def found(text: str) -> list[tuple[str, str]]:
    data = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubernetesVersion": "v1.34.3", **yaml.safe_load(text)}
    file = loader.problems(yaml.safe_dump(data), "f")[0]
    assert file is not None
    return [(each.severity, each.path) for each in validate(file, file.hosts, new=True)]


@pytest.mark.parametrize(
    ("name", "errors"),
    [
        ("kubelet-root-dir", ["components.kubelet.extraArgs.root-dir"]),
        ("hub-login-alias", ["registries.registry-1.docker.io"]),
        ("seccomp-profile", []),
        ("s3-behind-proxy", []),
    ],
)
def test_reported_files(name: str, errors: list[str]) -> None:
    assert found((DATA / f"{name}.cluster.yaml").read_text()) == [("error", each) for each in errors]


def flags(component: str, text: str) -> str:
    return f"components: {{{component}: {{extraArgs: {{{text}}}}}}}"


def host(text: str) -> str:
    return f"hosts: [{{name: cp1, role: control-plane, {text}}}]"


@pytest.mark.parametrize(
    ("text", "severity"),
    [
        *((flags("kubelet", f"{each}: /data"), "error") for each in ("cert-dir", "config", "kubeconfig", "root_dir")),
        (flags("kubelet", "root-dir: /var/lib/kubelet/"), ""),
        (flags("kubelet", "hostname-override: a"), "error"),
        (flags("kubelet", "address: 127.0.0.1"), "error"),
        (flags("kubelet", "register-node: 'false'"), "error"),
        (host("kubeletExtraArgs: {root-dir: /data}"), "error"),
        (host("kubeletExtraArgs: {hostname-override: a}"), "error"),
        (host("kubeletExtraArgs: {hostname-override: cp1}"), ""),
        ("kubelet: {enableServer: false}", "error"),
        ("kubelet: {podLogsDir: /var/log/pods/}", ""),
        (flags("kube-proxy", "healthz-bind-address: '0.0.0.0:1'"), "error"),
        (flags("kube-proxy", "v: '2'"), "warning"),
        (flags("kube-apiserver", "etcd-prefix: /other"), "error"),
        ("registries: {index.docker.io: {mirrors: ['https://m']}}", "error"),
        (f"registries: {{'registry.hub.docker.com:443': {LOGIN}}}", "error"),
        (f"registries: {{docker.io: {{mirrors: ['https://m']}}, registry-1.docker.io: {LOGIN}}}", "error"),
        (f"registries: {{docker.io: {LOGIN}, registry-1.docker.io: {LOGIN}}}", ""),
        ("registries: {_default: {mirrors: ['https://docker.io']}}", "error"),
        ("registries: {docker.io: {mirrors: ['https://m', 'https://registry-1.docker.io']}}", ""),
        ("proxy: {httpsProxy: 'socks5://p'}\n" + UPLOADS, "error"),
        ("proxy: {httpsProxy: 'socks5://p', noProxy: [amazonaws.com]}\n" + UPLOADS, ""),
        (
            "proxy: {httpsProxy: 'http://p'}\n"
            + flags("kube-apiserver", "oidc-issuer-url: 'https://id.example', oidc-client-id: a"),
            "warning",
        ),
        (host(f"bmc: {{address: 'ipmi://a', username: a, passwordFile: b, systemUUID: {UUID}}}"), ""),
        (host("bmc: {address: 'ipmi://a', username: a, passwordFile: b, systemUUID: junk}"), "error"),
    ],
)
def test_settings(text: str, severity: str) -> None:
    assert [each for each, _ in found(text)] == ([severity] if severity else [])


@pytest.mark.parametrize(
    ("path", "severity"),
    [
        ("/var/lib/kubelet/credential-provider.yaml", ""),
        ("/var/lib/kubelet/config.json", ""),
        ("/var/lib/kubelet/pki/own.crt", ""),
        ("/etc/kubernetes/pki/apiserver-oidc-ca.crt", ""),
        ("/etc/kubernetes/pki/etcd/backup-client.crt", ""),
        ("/etc/kubernetes/encryption/kms.yaml", ""),
        ("/run/flannel/subnet.env", ""),
        ("/etc/sysctl.d/90-own.conf", ""),
        *((each, "error") for each in ("/run/docker.sock", "/var/run/dbus/system_bus_socket", "/run/xtables.lock")),
        *((each, "error") for each in ("/lib/kubefort/a", "/etc/kubernetes/haproxy/haproxy.cfg")),
        ("/var/lib/kubelet", "error"),
        ("/var/lib/kubelet/pods/a/b", "error"),
        ("/var/lib/kubelet/cpu_manager_state", "error"),
        ("/var/lib/kubelet/pki/kubelet-client-current.pem", "error"),
        ("/etc/kubernetes/pki/etcd/peer.key", "error"),
        ("/etc/sysctl.d/99-kubefort.conf", "error"),
    ],
)
def test_paths_of_files(path: str, severity: str) -> None:
    assert [each for each, _ in found(f"files: [{{path: {path}, content: a}}]")] == ([severity] if severity else [])


def test_logins_have_one_source() -> None:
    text = f"registries: {{a.example: {LOGIN}}}\nfiles: [{{path: /var/lib/kubelet/config.json, content: a}}]"
    assert found(text) == [("error", "files[0].path")]


def test_workers_get_the_files_in_the_kubelets_directories() -> None:
    files = tuple(HostFile(path, "a") for path in ("/var/lib/kubelet/seccomp/a.json", "/etc/k.d/a.conf", "/etc/b"))
    kubelet = ComponentSettings(extra_args={"config-dir": "/etc/k.d"})
    assert files_for(Cluster("v1.34.3", files=files, components={"kubelet": kubelet}), "worker") == files[:2]


def test_running_cluster_cannot_move_its_data() -> None:
    old = Cluster("v1.34.3")
    new = Cluster("v1.34.3", components={"kube-apiserver": ComponentSettings(extra_args={"etcd-prefix": "/a"})})
    assert ([*change_errors(new, new, "192.0.2.1")], len([*change_errors(old, new, "192.0.2.1")])) == ([], 1)
    assert host_errors(old, "worker", HostKubelet(flags={"root-dir": "/data"}))


@pytest.mark.parametrize(
    ("url", "direct"),
    [
        *((each, True) for each in ("a.example", "x.a.example", "x.b.example", "10.1.2.3:9000", "[fd00::1]:9000")),
        *((each, True) for each in ("c.example:9000", "127.0.0.1", "localhost")),
        *((each, False) for each in ("xa.example", "b.example", "c.example", "11.0.0.1", "[fd01::1]")),
    ],
)
def test_no_proxy(url: str, direct: Any) -> None:
    variables = {"https_proxy": "p:1", "NO_PROXY": "a.example, .b.example,c.example:9000,10.0.0.0/8,fd00::/64,"}
    assert http_proxy.proxy_for(f"https://{url}", variables) == (None if direct else "http://p:1")
