"""The resources for `files`, `registries` and `proxy` in cluster.yaml.

The coordinator requests the restarts that a change of these settings needs (see
kubefort.model.settings.cluster.Setting).
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings import host_files, http_proxy
from kubefort.model.settings.cluster import Cluster, Proxy, Registry
from kubefort.system.paths import CONFIG, KUBELET

from kubefort_agent.core.components.component import Component, Context, Mount
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.containerd_merge import MirrorLogin
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.host_files import Insert, OperatorFile, RegistryLogin
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret
from kubefort_agent.core.resources.system_files import OperatorUnitFile, SystemFiles

LOGINS = KUBELET / "config.json"
"""kubelet passes these credentials to the runtime with each pull (kubernetes.io/docs/concepts/containers/images)."""

PROXY_ENVIRONMENT = CONFIG / "proxy.env"
HOSTS_HEADER = "# Written by Kubefort from `registries` in cluster.yaml.\n"
_DOCKER_HUB = "docker.io"


def resources(context: Context) -> Iterator[Resource]:
    """Yield the operator's files, and the registry and proxy configuration of containerd and kubelet."""
    spec = context.spec
    cluster = context.spec.cluster
    # The content of the operator's source files arrives as secrets, which the resources below insert.
    for source in host_files.sources(cluster):
        name = host_files.secret_name(source)
        yield Secret(CACHE_DIRECTORY / name, name)
    for file in cluster.files:
        content: Insert | str = file.content or ""
        if file.source:
            content = Insert(host_files.secret_name(file.source))
        kind = OperatorUnitFile if host_files.is_unit_file(file.path) else OperatorFile
        yield kind(Path(file.path), (content,), mode=int(file.mode, 8))
    yield from _registries(cluster, Path(context.facts.containerd_certs_dir))
    if cluster.proxy is not None:
        yield OperatorFile(
            PROXY_ENVIRONMENT, tuple(_proxy_environment(cluster.proxy, no_proxy(spec))), is_generated=True
        )
        drop_in = f"[Service]\nEnvironmentFile=-{PROXY_ENVIRONMENT}\n".encode()
        for unit in ("containerd.service", "kubelet.service"):
            yield File(Path(f"/etc/systemd/system/{unit}.d/kubefort-proxy.conf"), drop_in, unit=unit)


def system_files(cluster: Cluster) -> SystemFiles:
    """Return the resource that makes the system follow `files`. It exists without files too, to notice a removal."""
    paths = [file.path for file in cluster.files]
    read_by_system = [path for path in paths if host_files.is_unit_file(path) or host_files.is_read_at_boot(path)]
    return SystemFiles(tuple(read_by_system))


def with_files(component: Component, cluster: Cluster) -> Component:
    """Return the component with a read-only mount for each file that it uses and cannot see yet."""
    mounts = list(component.mounts)
    for file in cluster.files:
        visible = any(Path(file.path).is_relative_to(mount.mount_path) for mount in mounts)
        if component.name in host_files.users(cluster, file) and not visible:
            mounts.append(Mount(f"kubefort-file-{len(mounts)}", file.path, file.path, kind=""))
    return replace(component, mounts=tuple(mounts))


def _registries(cluster: Cluster, directory: Path) -> Iterator[Resource]:
    """Yield each registry's CA and hosts.toml in containerd's `directory`, and its login for kubelet."""
    for name, registry in cluster.registries.items():
        if registry.ca_file:
            ca = Insert(host_files.secret_name(registry.ca_file))
            yield OperatorFile(directory / name / "kubefort-ca.pem", (ca,), 0o644)
        if registry.mirrors or registry.ca_file or registry.insecure_skip_verify or registry.plain_http:
            yield OperatorFile(
                directory / name / "hosts.toml", tuple(_hosts_toml(cluster, name, directory)), is_generated=True
            )
        if registry.username:
            # kubelet finds Docker Hub's credentials only under this URL.
            login_name = "https://index.docker.io/v1/" if name == _DOCKER_HUB else name
            yield RegistryLogin(LOGINS, login_name, _basic_login(registry))


def mirror_logins(cluster: Cluster) -> tuple[MirrorLogin, ...]:
    """Return the login of each mirror that has credentials."""
    mirrors: dict[str, Registry] = {}
    for name in cluster.registries:
        mirrors.update(host_files.mirror_logins(cluster, name))
    logins = []
    for host, mirror in mirrors.items():
        password_file = CACHE_DIRECTORY / host_files.secret_name(mirror.password_file)
        logins.append(MirrorLogin(host, mirror.username, str(password_file)))
    return tuple(logins)


def _basic_login(registry: Registry) -> Insert:
    return Insert(host_files.secret_name(registry.password_file), "basic", registry.username)


def _hosts_toml(cluster: Cluster, name: str, directory: Path) -> Iterator[str | Insert]:
    """Yield the parts of a registry's hosts.toml (containerd, docs/hosts.md). Mirrors are tried first, in order."""
    registry = cluster.registries[name]
    yield HOSTS_HEADER
    if name != "_default":  # containerd's name for all other registries, which has no server of its own
        scheme = "http" if registry.plain_http else "https"
        server = "registry-1.docker.io" if name == _DOCKER_HUB else name
        yield f'server = "{scheme}://{server}"\n'
        yield from _tls_settings(cluster, name, directory)
    if not registry.mirrors:  # older releases of containerd 1.6 and 1.7 ignore a file without this table
        yield "\n[host]\n"
    unique_mirrors = dict.fromkeys(mirror.rstrip("/") for mirror in registry.mirrors)
    for url in unique_mirrors:
        url_parts = urlsplit(url)
        yield f'\n[host."{url}"]\ncapabilities = ["pull", "resolve"]\n'
        if url_parts.path.startswith("/v2/"):  # a project in a registry such as Harbor; containerd must not append /v2
            yield "override_path = true\n"
        yield from _tls_settings(cluster, url_parts.netloc, directory)
        credentials = host_files.mirror_logins(cluster, name).get(url_parts.netloc)
        if credentials is not None:
            yield f'\n[host."{url}".header]\nauthorization = "Basic '
            yield _basic_login(credentials)
            yield '"\n'


def _tls_settings(cluster: Cluster, host: str, directory: Path) -> Iterator[str]:
    """Yield the lines of hosts.toml that say how to verify a registry or a mirror."""
    registry = cluster.registries.get(host, Registry())
    if registry.ca_file:
        ca_file = directory / host / "kubefort-ca.pem"
        yield f"ca = {json.dumps(str(ca_file))}\n"
    if registry.insecure_skip_verify:
        yield "skip_verify = true\n"


def no_proxy(spec: NodeSpec) -> tuple[str, ...]:
    """Return the destinations that bypass the proxy. The list does not change when other hosts join or leave."""
    return http_proxy.exceptions(spec.cluster, (spec.node.address, spec.node.second_address), spec.node.name)


def _proxy_environment(proxy: Proxy, bypass: tuple[str, ...]) -> Iterator[str | Insert]:
    """Yield the parts of proxy.env. The login in a proxy's URL is inserted from a secret."""
    for variable, url in (("HTTP_PROXY", proxy.http_proxy), ("HTTPS_PROXY", proxy.https_proxy)):
        if not url:
            continue
        scheme, _, address = url.partition("://")
        yield f"{variable}={scheme}://"
        if proxy.username:
            yield Insert(host_files.secret_name(proxy.password_file), "url", proxy.username)
            yield "@"
        yield f"{address}\n"
    yield f"NO_PROXY={','.join(bypass)}\n"
