"""The resources for `files`, `registries` and `proxy` in cluster.yaml.

The coordinator requests the restarts that a change of these settings needs (see
kubefort.model.settings.cluster.Setting).
"""

from __future__ import annotations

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
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.host_files import Insert, OperatorFile, RegistryLogin
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret

LOGINS = KUBELET / "config.json"
"""kubelet passes these credentials to the runtime with each pull (kubernetes.io/docs/concepts/containers/images)."""

PROXY_ENVIRONMENT = CONFIG / "proxy.env"
HOSTS_HEADER = "# Written by Kubefort from `registries` in cluster.yaml.\n"
_DOCKER_HUB = "docker.io"


def resources(context: Context) -> Iterator[Resource]:
    """Yield the operator's files, and the registry and proxy configuration of containerd and kubelet."""
    spec = context.spec
    cluster = context.spec.cluster
    yield from (
        Secret(CACHE_DIRECTORY / name, name) for name in map(host_files.secret_name, host_files.sources(cluster))
    )
    for file in cluster.files:
        content = Insert(host_files.secret_name(file.source)) if file.source else file.content or ""
        yield OperatorFile(Path(file.path), (content,), int(file.mode, 8))
    yield from _registries(cluster, Path(context.facts.containerd_certs_dir))
    if cluster.proxy is not None:
        yield OperatorFile(PROXY_ENVIRONMENT, tuple(_environment(cluster.proxy, no_proxy(spec))))
        drop_in = f"[Service]\nEnvironmentFile=-{PROXY_ENVIRONMENT}\n".encode()
        for unit in ("containerd.service", "kubelet.service"):
            yield File(Path(f"/etc/systemd/system/{unit}.d/kubefort-proxy.conf"), drop_in, unit=unit)


def with_files(component: Component, cluster: Cluster) -> Component:
    """Return the component with a read-only mount for each file that it uses and cannot see yet."""
    mounts = list(component.mounts)
    for file in cluster.files:
        visible = any(Path(file.path).is_relative_to(mount.mount_path) for mount in mounts)
        if component.name in host_files.users(cluster, file) and not visible:
            mounts.append(Mount(f"kubefort-file-{len(mounts)}", file.path, file.path, kind=""))
    return replace(component, mounts=tuple(mounts))


def _registries(cluster: Cluster, directory: Path) -> Iterator[Resource]:
    for name, registry in cluster.registries.items():
        if registry.ca_file:
            ca = Insert(host_files.secret_name(registry.ca_file))
            yield OperatorFile(directory / name / "kubefort-ca.pem", (ca,), 0o644)
        if registry.mirrors or registry.ca_file or registry.insecure_skip_verify or registry.plain_http:
            yield OperatorFile(directory / name / "hosts.toml", tuple(_hosts_toml(cluster, name, directory)))
        if registry.username:  # kubelet finds Docker Hub's credentials only under this name
            yield RegistryLogin(
                LOGINS, "https://index.docker.io/v1/" if name == _DOCKER_HUB else name, _login(registry)
            )


def mirror_logins(cluster: Cluster) -> tuple[tuple[str, str, str], ...]:
    """Return the value for Needs.mirror_logins."""
    mirrors = {
        host: each for name in cluster.registries for host, each in host_files.mirror_logins(cluster, name).items()
    }
    return tuple(
        (host, each.username, str(CACHE_DIRECTORY / host_files.secret_name(each.password_file)))
        for host, each in mirrors.items()
    )


def _login(registry: Registry) -> Insert:
    return Insert(host_files.secret_name(registry.password_file), "basic", registry.username)


def _hosts_toml(cluster: Cluster, name: str, directory: Path) -> Iterator[str | Insert]:
    """Yield the parts of a registry's hosts.toml (containerd, docs/hosts.md). Mirrors are tried first, in order."""

    def tls(host: str) -> Iterator[str]:
        settings = cluster.registries.get(host, Registry())
        if settings.ca_file:
            yield f"ca = {json.dumps(str(directory / host / 'kubefort-ca.pem'))}\n"
        if settings.insecure_skip_verify:
            yield "skip_verify = true\n"

    registry = cluster.registries[name]
    yield HOSTS_HEADER
    if name != "_default":
        server = "registry-1.docker.io" if name == _DOCKER_HUB else name
        yield f'server = "{"http" if registry.plain_http else "https"}://{server}"\n'
        yield from tls(name)
    if not registry.mirrors:  # older releases of containerd 1.6 and 1.7 ignore a file without this table
        yield "\n[host]\n"
    for url in dict.fromkeys(each.rstrip("/") for each in registry.mirrors):
        parts = urlsplit(url)
        yield f'\n[host."{url}"]\ncapabilities = ["pull", "resolve"]\n'
        if parts.path.startswith("/v2/"):  # a project in a registry such as Harbor; containerd must not append /v2
            yield "override_path = true\n"
        yield from tls(parts.netloc)
        if mirror := host_files.mirror_logins(cluster, name).get(parts.netloc):
            yield from (f'\n[host."{url}".header]\nauthorization = "Basic ', _login(mirror), '"\n')


def no_proxy(spec: NodeSpec) -> tuple[str, ...]:
    """Return the destinations that bypass the proxy. The list does not change when other hosts join or leave."""
    return http_proxy.exceptions(spec.cluster, (spec.node.address, spec.node.second_address), spec.node.name)


def _environment(proxy: Proxy, bypass: tuple[str, ...]) -> Iterator[str | Insert]:
    login = (Insert(host_files.secret_name(proxy.password_file), "url", proxy.username), "@") if proxy.username else ()
    for variable, url in (("HTTP_PROXY", proxy.http_proxy), ("HTTPS_PROXY", proxy.https_proxy)):
        if url:
            scheme, _, rest = url.partition("://")
            yield from (f"{variable}={scheme}://", *login, f"{rest}\n")
    yield f"NO_PROXY={','.join(bypass)}\n"
