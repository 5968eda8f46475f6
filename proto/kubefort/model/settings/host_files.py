"""What the operator provides in cluster.yaml for the hosts: `files`, `registries`, `proxy` and BGP passwords. No I/O.

These settings can name files on the operator's machine, such as a password file. kfctl stores each file on the
coordinator and replaces its name with a reference, `stored:ID`. So settings, specs and operations hold no secrets.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from msgspec.structs import replace

from kubefort.model import document
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostEntry, HostFile, Registry, Role, Volume
from kubefort.model.settings.power import Bmc

MAX_BYTES = 256 * 1024
"""The size limit of one file."""

STORED = "stored:"
SECRET_PREFIX = "file-"  # noqa: S105
_NODE_COMPONENTS = {"kubelet", "kube-proxy"}
_KUBELET_DIRECTORY_FLAGS = ("config-dir", "image-credential-provider-bin-dir")
_SECCOMP = "/var/lib/kubelet/seccomp/"
"""A pod on any node can name a profile in this directory, which is read when its container starts."""

_SYSTEM_DIRECTORY = r"/(?:etc|lib|usr/lib|usr/local/lib)"
_READ_AT_BOOT = re.compile(
    r"/etc/(sysctl\.conf|modules|systemd/system\.conf)"
    rf"|{_SYSTEM_DIRECTORY}/(sysctl|modules-load|modprobe|binfmt|tmpfiles|systemd/system\.conf)\.d/[^/]+\.conf"
    rf"|{_SYSTEM_DIRECTORY}/udev/rules\.d/[^/]+\.rules"
)
_UNIT_TYPE = r"(?:service|socket|mount|automount|swap|target|path|timer|slice|scope|device)"
_UNIT_FILE = re.compile(
    rf"{_SYSTEM_DIRECTORY}/systemd/system/(?:(?P<unit>[^/]+\.{_UNIT_TYPE})(?:\.d/[^/]+\.conf)?|{_UNIT_TYPE}\.d/[^/]+\.conf)"
)


def is_read_at_boot(path: str) -> bool:
    """Return whether the system reads the file at `path` only while it boots."""
    return _READ_AT_BOOT.fullmatch(path) is not None


def is_unit_file(path: str) -> bool:
    """Return whether `path` is a unit file or a drop-in of systemd."""
    return _UNIT_FILE.fullmatch(path) is not None


def unit_of(path: str) -> str | None:
    """Return the unit whose file or drop-in `path` is. Return None for any other file, and for one of many units.

    A template (getty@.service), a prefix (user-.slice.d) and a type (service.d) each stand for many units.
    """
    match = _UNIT_FILE.fullmatch(path)
    unit = match["unit"] if match else None
    if unit is None or unit.rpartition(".")[0].endswith(("@", "-")):
        return None
    return unit


def is_stored(source: str) -> bool:
    """Return whether `source` refers to a file on the coordinator."""
    return re.fullmatch(f"{STORED}[0-9a-f]{{32}}", source) is not None


def references(text: str) -> list[str]:
    """Return the references to stored files in a text."""
    return re.findall(f"{STORED}[0-9a-f]{{32}}", text)


def secret_name(source: str) -> str:
    """Return the name under which a host fetches a stored file."""
    return SECRET_PREFIX + source.removeprefix(STORED)


def with_sources[C: Cluster](cluster: C, change: Callable[[str], str]) -> C:
    """Return a copy of the cluster in which `change` has replaced every name of a file that the operator provides."""

    def changed(source: str) -> str:
        # An empty name means that there is no file.
        return change(source) if source else source

    def changed_files(files: Iterable[HostFile]) -> tuple[HostFile, ...]:
        return tuple(replace(file, source=changed(file.source)) for file in files)

    bgp = cluster.bgp
    if bgp is not None:
        peers = tuple(replace(peer, password_file=changed(peer.password_file)) for peer in bgp.peers)
        bgp = replace(bgp, peers=peers)
    files = changed_files(cluster.files)
    pools = tuple(replace(pool, files=changed_files(pool.files)) for pool in cluster.node_pools)
    registries = {
        name: replace(registry, ca_file=changed(registry.ca_file), password_file=changed(registry.password_file))
        for name, registry in cluster.registries.items()
    }
    proxy = cluster.proxy
    if proxy is not None:
        proxy = replace(proxy, password_file=changed(proxy.password_file))
    cluster = _with_s3_credentials(cluster, changed)
    cluster = _with_notification_urls(cluster, changed)
    return replace(cluster, bgp=bgp, files=files, registries=registries, proxy=proxy, node_pools=pools)


def _with_notification_urls[C: Cluster](cluster: C, change: Callable[[str], str]) -> C:
    old = cluster.notifications
    destinations = tuple(replace(entry, url_file=change(entry.url_file)) for entry in old.destinations)
    new = replace(old, destinations=destinations, heartbeat_url_file=change(old.heartbeat_url_file))
    # A document is left out of its parent's JSON only while it is the default object itself.
    return cluster if new == old else replace(cluster, notifications=new)


def _with_s3_credentials[C: Cluster](cluster: C, change: Callable[[str], str]) -> C:
    s3 = cluster.etcd_snapshots.s3
    if s3 is None or not s3.credentials_file:
        return cluster
    s3 = replace(s3, credentials_file=change(s3.credentials_file))
    return replace(cluster, etcd_snapshots=replace(cluster.etcd_snapshots, s3=s3))


def without_s3_credentials(cluster: Cluster) -> Cluster:
    """Return the settings without the reference to the keys for S3. A host may fetch every file that its spec names."""
    return _with_s3_credentials(cluster, lambda _: "")


def sources(cluster: Cluster) -> tuple[str, ...]:
    """Return the names of all files that the operator provides, each once."""
    names: list[str] = []

    def collect(source: str) -> str:
        names.append(source)
        return source

    # Only the visit of each name matters here, and not the copy of the cluster.
    with_sources(cluster, collect)
    return tuple(dict.fromkeys(names))


def bmc_sources(bmcs: Iterable[Bmc | None]) -> list[str]:
    """Return the names of the files of BMCs. They are not among `sources`, because no host may fetch them."""
    names = []
    for bmc in bmcs:
        if bmc is not None:
            names += [source for source in (bmc.password_file, bmc.ca_file) if source]
    return names


def with_stored_bmcs(hosts: Iterable[HostEntry], stored: Mapping[str, str]) -> tuple[HostEntry, ...]:
    """Return the hosts with the references in `stored` in place of the names of their BMCs' files."""

    def with_references(bmc: Bmc) -> Bmc:
        password_file = stored.get(bmc.password_file, bmc.password_file)
        ca_file = stored.get(bmc.ca_file, bmc.ca_file)
        return replace(bmc, password_file=password_file, ca_file=ca_file)

    return tuple(replace(host, bmc=with_references(host.bmc)) if host.bmc else host for host in hosts)


def mirror_logins(cluster: Cluster, name: str) -> dict[str, Registry]:
    """Return host → settings for those mirrors of the registry `name` that have credentials."""
    logins = {}
    for url in cluster.registries[name].mirrors:
        host = urlsplit(url).netloc
        mirror = cluster.registries.get(host)
        if mirror is not None and mirror.username:
            logins[host] = mirror
    return logins


def users(cluster: Cluster, file: HostFile) -> set[str]:
    """Return the components that use a file: those that it lists, and those whose settings contain its path.

    A volume can give the file a second path.
    """
    path = PurePosixPath(file.path)
    settings_by_component: dict[str, list[object]] = {
        name: [settings.extra_args, settings.patch] for name, settings in cluster.components.items()
    }
    settings_by_component.setdefault("kubelet", []).append(cluster.kubelet)

    components = set(file.components)
    for name, settings in settings_by_component.items():
        if _mentions_path(settings, _visible_paths(path, cluster.component(name).extra_volumes)):
            components.add(name)
    # The kubelet reads every file in the directories that these flags name.
    for flag in _KUBELET_DIRECTORY_FLAGS:
        directory = cluster.component("kubelet").flag(flag)
        if directory and path.is_relative_to(directory):
            components.add("kubelet")
    return components


def _visible_paths(path: PurePosixPath, volumes: Iterable[Volume]) -> list[PurePosixPath]:
    """Return the path of a file on the host, and the paths at which these volumes mount it."""
    paths = [path]
    for volume in volumes:
        if path.is_relative_to(volume.host_path):
            paths.append(volume.mount_path / path.relative_to(volume.host_path))
    return paths


def _mentions_path(settings: object, paths: Sequence[PurePosixPath]) -> bool:
    """Return whether a string anywhere in `settings` is one of the paths, or has one between delimiters.

    The search runs over the JSON of the settings. It finds "PATH", "--flag=PATH", "PATH,KEY" and "CERT,PATH:DOMAIN".
    """
    encoded_settings = document.encode(settings)
    for path in paths:
        # The path is escaped as in JSON, without its quotes.
        encoded_path = document.encode(str(path))[1:-1]
        if re.search(rb'["=,]' + re.escape(encoded_path) + rb'[",:]', encoded_settings):
            return True
    return False


def files_for(cluster: Cluster, role: Role) -> tuple[HostFile, ...]:
    """Return the files of a host. A worker gets only the ones that it needs, because files can hold secrets."""
    if role == CONTROL_PLANE:
        return tuple(cluster.files)
    return tuple(file for file in cluster.files if _is_needed_on_workers(cluster, file))


def _is_needed_on_workers(cluster: Cluster, file: HostFile) -> bool:
    if file.all_hosts or file.path.startswith(_SECCOMP):
        return True
    return not _NODE_COMPONENTS.isdisjoint(users(cluster, file))
