"""Validate `files`, `registries` and `proxy`, and read the files that they name."""

from __future__ import annotations

import posixpath
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from kubefort.config import bgp
from kubefort.config.components import authentication_findings
from kubefort.errors import InvalidInput
from kubefort.kubeadm import hardening
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings import host_files, http_proxy
from kubefort.model.settings.cluster import Cluster, HostFile, Proxy, Registry

MAX_FILES = 64
DEFAULT_REGISTRY = "_default"
"""containerd's name for the settings of every registry that has none of its own."""

_HOST = r"(?:[a-z0-9](?:[-a-z0-9.]*[a-z0-9])?|\[[0-9a-f:]+\])(?::[0-9]{1,5})?"
_OF_KUBELET = (
    "config.yaml instance-config.yaml kubeadm-flags.env pki/kubelet[-.]* pods plugins plugins_registry device-plugins "
    "pod-resources checkpoints image_manager *_state *_checkpoint kubefort-* .kubefort-*"
)
_OF_RUN = "kubefort* containerd docker docker.* systemd dbus udev netns lock xtables.lock"
_OF_PKI = (
    "sa ca apiserver apiserver-kubelet-client apiserver-etcd-client front-proxy-ca front-proxy-client "
    "etcd/ca etcd/server etcd/peer etcd/healthcheck-client"
)
_MANAGED = (
    *("/dev", "/proc", "/sys", "/etc/kubefort", "/etc/kubefort-disks", "/usr/lib/kubefort", "/opt/kubefort"),
    *("/var/lib/kubefort", "/var/lib/kubefort-vip", "/var/lib/etcd", "/etc/containerd/config.toml"),
    *(f"{run}/{name}" for run in ("/run", "/var/run") for name in _OF_RUN.split()),
    *(
        "/lib/kubefort",
        "/var/lib/containerd",
        "/etc/kubernetes/haproxy/haproxy.cfg",
        "/etc/kubernetes/nginx/nginx.conf",
    ),
    *(f"/var/lib/kubelet/{name}" for name in _OF_KUBELET.split()),
    *(f"/etc/kubernetes/pki/{name}.*" for name in _OF_PKI.split()),
    *map(str, (hardening.ENCRYPTION_CONFIG, hardening.AUDIT_POLICY, hardening.ADMISSION_CONFIG)),
    *("/etc/cni/net.d/10-kubefort.conflist", "/etc/sysctl.d/99-kubefort.conf", "/etc/modules-load.d/kubefort.conf"),
    *("/etc/systemd/system/*.d/kubefort-disks.conf", "/etc/systemd/system/*.d/kubefort-proxy.conf"),
    *("/etc/systemd/system/kubelet.service.d/10-kubeadm.conf", "/etc/systemd/logind.conf.d/zz-kubefort.conf"),
    *("/etc/kubernetes/kube-proxy.conf", "/etc/kubernetes/kube-proxy/config.yaml"),
    *(
        f"/etc/kubernetes/{name}.conf"
        for name in ("admin", "super-admin", "kubelet", "controller-manager", "scheduler")
    ),
    *(f"/etc/kubernetes/manifests/{name}.yaml" for name in (*CONTROL_PLANE_COMPONENTS, "haproxy", "nginx")),
    *(f"/etc/systemd/system/{name}.service" for name in (*CONTROL_PLANE_COMPONENTS, "kubelet", "kubefort-*")),
    *("/usr/local/bin/kubelet", "/usr/local/bin/kubectl", "/usr/local/bin/kubeadm"),
)
"""Files and directories, as glob patterns, that the kernel, kubelet or Kubefort manages."""
_READ_AT_BOOT = ("/etc/sysctl.conf", "/etc/sysctl.d/*", "/etc/modules", "/etc/modules-load.d/*", "/etc/modprobe.d/*")

DOCKER_HUB = "docker.io"
_HUB = re.compile(r"(((index|registry|registry-1)\.)?docker\.io|(registry\.)?hub\.docker\.com)(:443)?")
_NO_REGISTRY = ("docker.io", "hub.docker.com")
"""Names of Docker Hub that serve its website."""


def errors(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Yield (cluster.yaml path, message) for each error. A message never quotes a URL, which may hold a password."""
    if len(cluster.files) > MAX_FILES:
        yield "files", f"found {len(cluster.files)} files, expected at most {MAX_FILES}"
    paths = Counter(file.path for file in cluster.files)
    for number, file in enumerate(cluster.files):
        yield from ((f"files[{number}]{field}", message) for field, message in _file(file, paths, cluster))
    for name, registry in cluster.registries.items():
        yield from ((f"registries.{name}{field}", message) for field, message in _registry(name, registry))
    if cluster.proxy is not None:
        yield from ((f"proxy{field}", message) for field, message in _proxy(cluster.proxy))
    if (s3 := cluster.etcd_snapshots.s3) and http_proxy.of_cluster(cluster, s3.endpoint).startswith("socks"):
        yield "proxy", "snapshot uploads cannot use a SOCKS proxy; use an HTTP proxy, or add the store to noProxy"
    yield from _hub_aliases(cluster)


def _hub_aliases(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Another name of Docker Hub applies only to images that are written with it, so it must not stand alone."""
    hub = cluster.registries.get(DOCKER_HUB, Registry())
    for name, each in cluster.registries.items():
        is_lost = any(getattr(each, field) and not getattr(hub, field) for field in Registry.__struct_fields__)
        if _HUB.fullmatch(name) and is_lost:
            yield f"registries.{name}", f"does not apply to images such as nginx; write {DOCKER_HUB}, or list both"


def warnings(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Yield (cluster.yaml path, message) for each setting that does less than it seems to."""
    for number, file in enumerate(cluster.files):
        if any(map(PurePosixPath(file.path).match, _READ_AT_BOOT)):
            yield f"files[{number}].path", "Kubefort does not load this file; it takes effect when a host reboots"
    server = cluster.component("kube-apiserver")
    is_proxied = "HTTPS_PROXY" in map(str.upper, server.extra_envs)
    if not is_proxied and http_proxy.of_cluster(cluster, server.flag("oidc-issuer-url")):
        yield (
            "components.kube-apiserver.extraArgs.oidc-issuer-url",
            (
                "the API server does not use `proxy`; set HTTPS_PROXY and NO_PROXY in its extraEnvs, "
                "or add the provider to proxy.noProxy if the hosts reach it directly"
            ),
        )
    for name, registry in cluster.registries.items():
        only_login = registry == Registry(username=registry.username, password_file=registry.password_file)
        source = DEFAULT_REGISTRY if only_login and DEFAULT_REGISTRY in cluster.registries else name
        mirrors = host_files.mirror_logins(cluster, source) if registry.username else {}
        if name not in mirrors and (
            others := [host for host, each in mirrors.items() if each.username != registry.username]
        ):
            problem = f"containerd also uses these credentials if {others[0]} asks for a token, as Harbor does"
            yield f"registries.{name}.username", f"{problem}, and then skips that mirror; remove them in that case"


def _file(file: HostFile, paths: Counter[str], cluster: Cluster) -> Iterator[tuple[str, str]]:
    path = PurePosixPath(file.path)
    managed = list(_MANAGED)
    for name, each in cluster.registries.items():
        managed += ["/var/lib/kubelet/config.json"] if each.username else []
        if each != Registry(username=each.username, password_file=each.password_file):
            # With Kubefort's hosts.toml, containerd ignores the other files.
            managed.append(f"/etc/containerd/certs.d/{name}")
    if not re.fullmatch(r"(/[-\w.@+]{1,200}){2,20}", file.path, re.ASCII) or posixpath.normpath(file.path) != file.path:
        yield ".path", f"expected an absolute path, such as /etc/kubernetes/audit-policy.yaml, found {file.path!r}"
    elif any(each.match(pattern) for each in (path, *path.parents) for pattern in managed):
        yield ".path", f"{path} is managed by Kubefort, kubelet or the kernel; choose another path"
    elif any(pattern.startswith(f"{path}/") for pattern in managed):
        yield ".path", f"{path} is a directory; add the name of the file"
    elif paths[file.path] > 1:
        yield ".path", f"{path} is listed more than once"
    elif parent := next((each for each in path.parents if str(each) in paths), None):
        yield ".path", f"{path} cannot be created, because {parent} is listed as a file"
    if bool(file.source) == (file.content is not None):
        yield "", "set either source or content"
    if len((file.content or "").encode()) > host_files.MAX_BYTES:
        yield ".content", f"expected at most {host_files.MAX_BYTES} bytes"
    if not re.fullmatch(r"0?[4-7][0-7]{2}", file.mode):
        yield ".mode", f'expected octal permissions that let the owner read, such as "0644", found {file.mode!r}'
    known = (*CONTROL_PLANE_COMPONENTS, "kubelet")
    for name in (component for component in file.components if component not in known):
        yield ".components", f"expected any of {', '.join(known)}, found {name!r}"


def _registry(name: str, registry: Registry) -> Iterator[tuple[str, str]]:
    if name != DEFAULT_REGISTRY and not re.fullmatch(_HOST, name):
        yield "", f"expected a host with an optional port, such as docker.io, or {DEFAULT_REGISTRY} for all others"
    for number, url in enumerate(registry.mirrors):
        if not re.fullmatch(rf"https?://{_HOST}(/[-\w.]+)*/?", url, re.ASCII):
            yield (
                f".mirrors[{number}]",
                (
                    "expected a URL without credentials, such as https://mirror.example.org; "
                    "set its credentials under the mirror's own name in registries"
                ),
            )
        elif url.split("/")[2].removesuffix(":443") in _NO_REGISTRY:
            yield f".mirrors[{number}]", "is not a registry; for Docker Hub, write https://registry-1.docker.io"
    if name == DEFAULT_REGISTRY and registry != Registry(mirrors=registry.mirrors):
        yield "", "only mirrors can be set for all registries; set the rest under a registry's own name"
    yield from _credentials(registry.username, registry.password_file)


def _proxy(proxy: Proxy) -> Iterator[tuple[str, str]]:
    if not proxy.http_proxy and not proxy.https_proxy:
        yield "", "set httpProxy, httpsProxy or both"
    for field, url in ((".httpProxy", proxy.http_proxy), (".httpsProxy", proxy.https_proxy)):
        if url and not re.fullmatch(rf"(https?|socks5)://{_HOST}/?", url):
            yield (
                field,
                (
                    "expected a URL without credentials, such as http://proxy.example.org:3128; "
                    "set credentials with username and passwordFile"
                ),
            )
    for number, entry in enumerate(proxy.no_proxy):
        if not re.fullmatch(r"[-\w.:/*\[\]]{1,255}", entry, re.ASCII):
            yield f".noProxy[{number}]", f"expected one host, domain, address or CIDR, found {entry!r}"
    yield from _credentials(proxy.username, proxy.password_file)


def _credentials(username: str, password_file: str) -> Iterator[tuple[str, str]]:
    if bool(username) != bool(password_file):
        yield "", "set both username and passwordFile, or neither"
    if ":" in username or not username.isprintable():
        yield ".username", "must not contain a colon or control characters"


def read(cluster: Cluster, directory: Path, current: Cluster | None = None) -> dict[str, bytes]:
    """Return the content of each file that the settings name, by name. Relative names start at `directory`.

    Raises InvalidInput if a file is unreadable or too large, a CA file has no certificate, a password is empty, or an
    authentication configuration has a mistake. `current` is the running cluster, if there is one.
    """
    found = {
        name: read_file(directory / name) for name in host_files.sources(cluster) if not host_files.is_stored(name)
    }
    for name in (each.ca_file for each in cluster.registries.values() if each.ca_file in found):
        require_certificates(directory / name, found[name])
    logins: tuple[Registry | Proxy, ...] = (*cluster.registries.values(), *([cluster.proxy] if cluster.proxy else []))
    for name in (login.password_file for login in logins if login.password_file in found):
        if not found[name].strip():
            raise InvalidInput(f"{directory / name} is empty", "write the password to this file")
    for name in (each.password_file for each in (cluster.bgp.peers if cluster.bgp else ())):
        if name in found and not bgp.is_password(found[name].rstrip(b"\r\n")):
            raise InvalidInput(f"{directory / name} is not a valid BGP password", f"use {bgp.PASSWORD_RULE}")
    flagged = cluster if cluster.component("kube-apiserver").extra_args else current or cluster
    flagged = replace(flagged, kubernetes_version=cluster.kubernetes_version or (current or cluster).kubernetes_version)
    path = flagged.component("kube-apiserver").flag("authentication-config")
    for name in (file.source for file in cluster.files if file.path == path and file.source in found):
        if findings := [f"--{flag} {text}" for flag, text in authentication_findings(flagged, path, found[name])]:
            raise InvalidInput(f"{directory / name}: {'; '.join(findings)}", "edit this file")
    return found


def require_certificates(path: Path, content: bytes) -> None:
    """Raise InvalidInput unless the content of a `caFile` has a certificate."""
    from cryptography import x509

    try:
        x509.load_pem_x509_certificates(content)
    except ValueError as error:
        raise InvalidInput(f"{path} has no valid PEM certificate", "check caFile") from error


def read_file(path: Path) -> bytes:
    """Return a file that cluster.yaml names. Raises InvalidInput if it is unreadable or too large."""
    try:
        with path.open("rb") as stream:
            content = stream.read(host_files.MAX_BYTES + 1)
    except OSError as error:
        raise InvalidInput(
            f"cannot read {path}: {error.strerror}",
            "check the path; a relative path starts at cluster.yaml's directory",
        ) from error
    if len(content) > host_files.MAX_BYTES:
        raise InvalidInput(f"{path} is larger than {host_files.MAX_BYTES} bytes", "copy it to the hosts in another way")
    return content
