"""Validate `files`, `registries` and `proxy`, and read the files that they name."""

import posixpath
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath

from msgspec.structs import replace
lazy from cryptography import x509

from kubefort.config import bgp, unattended
from kubefort.config.components import authentication_config_errors
from kubefort.config.problem import ConfigProblem
from kubefort.config.s3 import require_valid_keys
from kubefort.errors import InvalidInput
from kubefort.kubeadm import hardening
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings import host_files, http_proxy
from kubefort.model.settings.cluster import Cluster, HostFile, Proxy, Registry
from kubefort.system import user_files

MAX_FILES = 64
DEFAULT_REGISTRY = "_default"
"""containerd's name for the settings of every registry that has none of its own."""

_HOST = r"(?:[a-z0-9](?:[-a-z0-9.]*[a-z0-9])?|\[[0-9a-f:]+\])(?::[0-9]{1,5})?"
_KUBELET_FILES = (
    "config.yaml instance-config.yaml kubeadm-flags.env pki/kubelet[-.]* pods plugins plugins_registry device-plugins "
    "pod-resources checkpoints image_manager *_state *_checkpoint kubefort-* .kubefort-*"
)
_RUN_FILES = "kubefort* containerd docker docker.* systemd dbus udev netns lock xtables.lock"
_PKI_FILES = (
    "sa ca apiserver apiserver-kubelet-client apiserver-etcd-client front-proxy-ca front-proxy-client "
    "etcd/ca etcd/server etcd/peer etcd/healthcheck-client"
)
_MANAGED = (
    *("/dev", "/proc", "/sys", "/etc/kubefort", "/etc/kubefort-disks", "/usr/lib/kubefort", "/opt/kubefort"),
    *("/var/lib/kubefort", "/var/lib/kubefort-vip", "/var/lib/etcd", "/etc/containerd/config.toml"),
    *(f"{run}/{name}" for run in ("/run", "/var/run") for name in _RUN_FILES.split()),
    *(
        "/lib/kubefort",
        "/var/lib/containerd",
        "/etc/kubernetes/haproxy/haproxy.cfg",
        "/etc/kubernetes/nginx/nginx.conf",
    ),
    *(f"/var/lib/kubelet/{name}" for name in _KUBELET_FILES.split()),
    *(f"/etc/kubernetes/pki/{name}.*" for name in _PKI_FILES.split()),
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

DOCKER_HUB = "docker.io"
_DOCKER_HUB_NAMES = re.compile(r"(((index|registry|registry-1)\.)?docker\.io|(registry\.)?hub\.docker\.com)(:443)?")
_DOCKER_HUB_WEBSITES = ("docker.io", "hub.docker.com")
"""Names of Docker Hub that serve its website."""


def errors(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield the errors of `files`, `registries` and `proxy`. No message quotes a URL, which may hold a password."""
    yield from _file_list_errors("files", cluster.files, cluster, (*CONTROL_PLANE_COMPONENTS, "kubelet"))
    for index, pool in enumerate(cluster.node_pools):
        path = f"nodePools[{index}].files"
        yield from _file_list_errors(path, pool.files, cluster, ("kubelet",))
        yield from _nested_file_errors(path, pool.files, cluster.files)

    for name, registry in cluster.registries.items():
        yield from _registry_errors(name, registry)
    if cluster.proxy is not None:
        yield from proxy_errors(cluster.proxy)
    if _uploads_through_socks(cluster):
        message = "snapshot uploads cannot use a SOCKS proxy; use an HTTP proxy, or add the store to noProxy"
        yield ConfigProblem("proxy", message)
    yield from _docker_hub_alias_errors(cluster)


def _file_list_errors(
    path: str, files: Sequence[HostFile], cluster: Cluster, valid_components: Sequence[str]
) -> Iterator[ConfigProblem]:
    """Check the files of the cluster or of a pool, which are at the cluster.yaml path `path`."""
    if len(files) > MAX_FILES:
        yield ConfigProblem(path, f"found {len(files)} files, expected at most {MAX_FILES}")
    path_counts = Counter(file.path for file in files)
    managed_patterns = _managed_patterns(cluster)
    for index, file in enumerate(files):
        if message := _file_path_error(file.path, path_counts, managed_patterns):
            yield ConfigProblem(f"{path}[{index}].path", message)
        yield from _file_errors(f"{path}[{index}]", file, valid_components)


def _nested_file_errors(
    path: str, pool_files: Sequence[HostFile], cluster_files: Sequence[HostFile]
) -> Iterator[ConfigProblem]:
    """Yield each file of a pool whose path is inside that of a file of the cluster, or contains it."""
    for index, file in enumerate(pool_files):
        for other in cluster_files:
            if file.path.startswith(f"{other.path}/") or other.path.startswith(f"{file.path}/"):
                message = f"{file.path} and {other.path} in `files` cannot both be files"
                yield ConfigProblem(f"{path}[{index}].path", message)


def _uploads_through_socks(cluster: Cluster) -> bool:
    s3 = cluster.etcd_snapshots.s3
    if s3 is None:
        return False
    proxy_url = http_proxy.of_cluster(cluster, s3.endpoint)
    return proxy_url is not None and proxy_url.startswith("socks")


def _docker_hub_alias_errors(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield each other name of Docker Hub, such as index.docker.io, that has a setting which docker.io lacks.

    Such an entry applies only to the images that are written with that name.
    """
    hub = cluster.registries.get(DOCKER_HUB, Registry())
    unset_for_hub = [field for field in Registry.__struct_fields__ if not getattr(hub, field)]
    for name, registry in cluster.registries.items():
        if _DOCKER_HUB_NAMES.fullmatch(name) and any(getattr(registry, field) for field in unset_for_hub):
            message = f"does not apply to images such as nginx; write {DOCKER_HUB}, or list both"
            yield ConfigProblem(f"registries.{name}", message)


def warnings(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield a warning for each setting of `registries` and `proxy` that does less than it seems to."""
    api_server = cluster.component("kube-apiserver")
    has_proxy_variable = any(variable.upper() == "HTTPS_PROXY" for variable in api_server.extra_envs)
    # Warn if `proxy` covers the OIDC provider's URL, because the API server would still connect directly.
    if not has_proxy_variable and http_proxy.of_cluster(cluster, api_server.flag("oidc-issuer-url")):
        message = (
            "the API server does not use `proxy`; set HTTPS_PROXY and NO_PROXY in its extraEnvs, "
            "or add the provider to proxy.noProxy if the hosts reach it directly"
        )
        yield ConfigProblem("components.kube-apiserver.extraArgs.oidc-issuer-url", message, "warning")

    for name in cluster.registries:
        if mirror := _mirror_with_different_login(cluster, name):
            problem = f"containerd also uses these credentials if {mirror} asks for a token, as Harbor does"
            message = f"{problem}, and then skips that mirror; remove them in that case"
            yield ConfigProblem(f"registries.{name}.username", message, "warning")


def reboot_warnings(old: Cluster, new: Cluster) -> Iterator[ConfigProblem]:
    """Yield a warning for each file that is read only at boot, and that the change from `old` to `new` adds or alters.

    Both must name their sources in the same way, such as by references to stored files.
    """
    yield from _reboot_warnings("files", old.files, new.files)
    for index, pool in enumerate(new.node_pools):
        old_pool = old.node_pool(pool.name)
        yield from _reboot_warnings(f"nodePools[{index}].files", old_pool.files if old_pool else (), pool.files)


def _reboot_warnings(path: str, old: Sequence[HostFile], new: Sequence[HostFile]) -> Iterator[ConfigProblem]:
    for index, file in enumerate(new):
        if host_files.is_read_at_boot(file.path) and file not in old:
            message = (
                f"{file.path} takes effect when a host reboots; run `kfctl node reboot --all --if-required` "
                "afterwards, or use `sysctls` and `kernelModules`, which take effect at once"
            )
            yield ConfigProblem(f"{path}[{index}].path", message, "warning")


def _mirror_with_different_login(cluster: Cluster, name: str) -> str | None:
    """Return a mirror of the registry `name` whose user name differs from the registry's, if both have one."""
    registry = cluster.registries[name]
    if not registry.username:
        return None
    # A registry without a hosts.toml of its own gets the mirrors of the default registry.
    uses_default_mirrors = not _needs_hosts_toml(registry) and DEFAULT_REGISTRY in cluster.registries
    mirrors_by_host = host_files.mirror_logins(cluster, DEFAULT_REGISTRY if uses_default_mirrors else name)
    is_itself_a_mirror = name in mirrors_by_host
    if is_itself_a_mirror:
        return None
    for host, mirror in mirrors_by_host.items():
        if mirror.username != registry.username:
            return host
    return None


def _needs_hosts_toml(registry: Registry) -> bool:
    """Return whether a registry has any setting other than its login."""
    return registry != Registry(username=registry.username, password_file=registry.password_file)


def _managed_patterns(cluster: Cluster) -> list[str]:
    """Return the paths, as glob patterns, that `files` must not write in this cluster."""
    patterns = list(_MANAGED)
    for name, registry in cluster.registries.items():
        if registry.username:
            patterns.append("/var/lib/kubelet/config.json")
        if _needs_hosts_toml(registry):
            # With Kubefort's hosts.toml, containerd ignores the other files in this directory.
            patterns.append(f"/etc/containerd/certs.d/{name}")
    return patterns


def _file_path_error(text: str, path_counts: Counter[str], managed_patterns: list[str]) -> str | None:
    """Return why a file cannot be written at the path `text`, or None. `path_counts` counts the paths in `files`."""
    if not re.fullmatch(r"(/[-\w.@+]{1,200}){2,20}", text, re.ASCII) or posixpath.normpath(text) != text:
        return f"expected an absolute path, such as /etc/kubernetes/audit-policy.yaml, found {text!r}"
    path = PurePosixPath(text)
    for path_or_parent in (path, *path.parents):
        if any(path_or_parent.match(pattern) for pattern in managed_patterns):
            return f"{path} is managed by Kubefort, kubelet or the kernel; choose another path"
    contains_managed_path = any(pattern.startswith(f"{path}/") for pattern in managed_patterns)
    if contains_managed_path:
        return f"{path} is a directory; add the name of the file"
    if path_counts[text] > 1:
        return f"{path} is listed more than once"
    for parent in path.parents:
        if str(parent) in path_counts:
            return f"{path} cannot be created, because {parent} is listed as a file"
    return None


def _file_errors(path: str, file: HostFile, valid_components: Sequence[str]) -> Iterator[ConfigProblem]:
    """Check the fields of the entry of `files` at the cluster.yaml path `path`, other than the file's own path."""
    has_source = bool(file.source)
    has_content = file.content is not None
    if has_source == has_content:
        yield ConfigProblem(path, "set either source or content")
    if file.content and len(file.content.encode()) > host_files.MAX_BYTES:
        yield ConfigProblem(f"{path}.content", f"expected at most {host_files.MAX_BYTES} bytes")
    if not re.fullmatch(r"0?[4-7][0-7]{2}", file.mode):
        message = f'expected octal permissions that let the owner read, such as "0644", found {file.mode!r}'
        yield ConfigProblem(f"{path}.mode", message)
    for component in file.components:
        if component not in valid_components:
            message = f"expected any of {', '.join(valid_components)}, found {component!r}"
            yield ConfigProblem(f"{path}.components", message)


def _registry_errors(name: str, registry: Registry) -> Iterator[ConfigProblem]:
    path = f"registries.{name}"
    if name != DEFAULT_REGISTRY and not re.fullmatch(_HOST, name):
        message = f"expected a host with an optional port, such as docker.io, or {DEFAULT_REGISTRY} for all others"
        yield ConfigProblem(path, message)
    for index, url in enumerate(registry.mirrors):
        if mirror_error := _mirror_error(url):
            yield ConfigProblem(f"{path}.mirrors[{index}]", mirror_error)
    sets_more_than_mirrors = registry != Registry(mirrors=registry.mirrors)
    if name == DEFAULT_REGISTRY and sets_more_than_mirrors:
        yield ConfigProblem(
            path, "only mirrors can be set for all registries; set the rest under a registry's own name"
        )
    yield from _credential_errors(path, registry)


def _mirror_error(url: str) -> str | None:
    match = re.fullmatch(rf"https?://(?P<host>{_HOST})(/[-\w.]+)*/?", url, re.ASCII)
    if match is None:
        return (
            "expected a URL without credentials, such as https://mirror.example.org; "
            "set its credentials under the mirror's own name in registries"
        )
    if match["host"].removesuffix(":443") in _DOCKER_HUB_WEBSITES:
        return "is not a registry; for Docker Hub, write https://registry-1.docker.io"
    return None


def proxy_errors(proxy: Proxy) -> Iterator[ConfigProblem]:
    """Yield the errors in the setting `proxy`."""
    if not proxy.http_proxy and not proxy.https_proxy:
        yield ConfigProblem("proxy", "set httpProxy, httpsProxy or both")
    for path, url in (("proxy.httpProxy", proxy.http_proxy), ("proxy.httpsProxy", proxy.https_proxy)):
        if url and not re.fullmatch(rf"(https?|socks5)://{_HOST}/?", url):
            message = (
                "expected a URL without credentials, such as http://proxy.example.org:3128; "
                "set credentials with username and passwordFile"
            )
            yield ConfigProblem(path, message)
    for index, entry in enumerate(proxy.no_proxy):
        if not re.fullmatch(r"[-\w.:/*\[\]]{1,255}", entry, re.ASCII):
            yield ConfigProblem(
                f"proxy.noProxy[{index}]", f"expected one host, domain, address or CIDR, found {entry!r}"
            )
    yield from _credential_errors("proxy", proxy)


def _credential_errors(path: str, login: Registry | Proxy) -> Iterator[ConfigProblem]:
    if bool(login.username) != bool(login.password_file):
        yield ConfigProblem(path, "set both username and passwordFile, or neither")
    if ":" in login.username or not login.username.isprintable():
        yield ConfigProblem(f"{path}.username", "must not contain a colon or control characters")


def read(cluster: Cluster, directory: Path, current: Cluster | None = None) -> dict[str, bytes]:
    """Return the content of each file that the settings name, by name. Relative names start at `directory`.

    Raises InvalidInput if a file is unreadable or too large, a CA file has no certificate, a password is empty, or an
    authentication configuration has a mistake. `current` is the running cluster, if there is one.
    """
    local_names = [name for name in host_files.sources(cluster) if not host_files.is_stored(name)]
    contents = {name: read_file(directory / name) for name in local_names}
    _decode_text_files(cluster, directory, contents)
    for registry in cluster.registries.values():
        if registry.ca_file in contents:
            require_certificates(directory / registry.ca_file, contents[registry.ca_file])
    _require_passwords(cluster, directory, contents)
    require_valid_keys(cluster, directory, contents)
    unattended.require_urls(cluster.notifications, directory, contents)
    _require_valid_authentication_config(cluster, current or cluster, directory, contents)
    return contents


def _decode_text_files(cluster: Cluster, directory: Path, contents: dict[str, bytes]) -> None:
    """Replace each password and CA in `contents` by its text. The entries of `files` stay as they are."""
    copied = {file.source for file in cluster.files}
    copied.update(file.source for pool in cluster.node_pools for file in pool.files)
    for name in host_files.sources(replace(cluster, files=(), node_pools=())):
        if name not in contents:
            continue
        text = user_files.decode(contents[name], str(directory / name)).encode()
        if name in copied and text != contents[name]:
            raise InvalidInput(
                f"{directory / name} starts with a byte order mark, which `files` would copy and another setting omit",
                "save it as UTF-8 without a byte order mark",
            )
        contents[name] = text


def _require_passwords(cluster: Cluster, directory: Path, contents: Mapping[str, bytes]) -> None:
    """Raise InvalidInput if one of the files that were read is an empty password, or an invalid one for BGP."""
    password_files = [registry.password_file for registry in cluster.registries.values()]
    if cluster.proxy:
        password_files.append(cluster.proxy.password_file)
    for name in password_files:
        if name in contents and not contents[name].strip():
            raise InvalidInput(f"{directory / name} is empty", "write the password to this file")

    if cluster.bgp is None:
        return
    for peer in cluster.bgp.peers:
        name = peer.password_file
        if name in contents and not bgp.is_password(contents[name].rstrip(b"\r\n")):
            raise InvalidInput(f"{directory / name} is not a valid BGP password", f"use {bgp.PASSWORD_RULE}")


def _require_valid_authentication_config(
    cluster: Cluster, current: Cluster, directory: Path, contents: Mapping[str, bytes]
) -> None:
    """Raise InvalidInput if one of the files that were read is the API server's --authentication-config, and wrong."""
    # If the new settings omit the API server's flags or the version, those of the running cluster apply.
    effective = cluster if cluster.component("kube-apiserver").extra_args else current
    effective = replace(effective, kubernetes_version=cluster.kubernetes_version or current.kubernetes_version)
    path = effective.component("kube-apiserver").flag("authentication-config")
    for file in cluster.files:
        if file.path != path or file.source not in contents:
            continue
        problems = authentication_config_errors(effective, path, contents[file.source])
        messages = [f"--{problem.flag} {problem.message}" for problem in problems]
        if messages:
            raise InvalidInput(f"{directory / file.source}: {'; '.join(messages)}", "edit this file")


def require_certificates(path: Path, content: bytes) -> None:
    """Raise InvalidInput unless the content of a `caFile` has a certificate."""
    try:
        x509.load_pem_x509_certificates(content)
    except ValueError as error:
        raise InvalidInput(f"{path} has no valid PEM certificate", "check caFile") from error


def read_file(path: Path) -> bytes:
    """Return a file that cluster.yaml names, as it is. Raises InvalidInput if it is unreadable or too large."""
    hint = "check the path; a relative path starts at cluster.yaml's directory"
    return user_files.read_bytes(path, host_files.MAX_BYTES, hint)


def read_text_file(path: Path) -> bytes:
    """Return a password or a CA that cluster.yaml names, in UTF-8 without a byte order mark. Raises InvalidInput."""
    return user_files.decode(read_file(path), str(path)).encode()
