"""What the operator provides in cluster.yaml for the hosts: `files`, `registries`, `proxy` and BGP passwords. No I/O.

These settings can name files on the operator's machine, such as a password file. kfctl stores each file on the
coordinator and replaces its name with a reference, `stored:ID`. So settings, specs and operations hold no secrets.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import PurePosixPath
from typing import TypeVar
from urllib.parse import urlsplit

from msgspec.structs import replace

from kubefort.model import document
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostEntry, HostFile, Registry, Role
from kubefort.model.settings.power import Bmc

C = TypeVar("C", bound=Cluster)

MAX_BYTES = 256 * 1024
"""The size limit of one file."""

STORED = "stored:"
SECRET_PREFIX = "file-"  # noqa: S105
_NODE_COMPONENTS = {"kubelet", "kube-proxy"}
_KUBELET_DIRECTORIES = ("config-dir", "image-credential-provider-bin-dir")
_SECCOMP = "/var/lib/kubelet/seccomp/"
"""A pod on any node can name a profile in this directory, which is read when its container starts."""


def is_stored(source: str) -> bool:
    """Return whether `source` refers to a file on the coordinator."""
    return re.fullmatch(f"{STORED}[0-9a-f]{{32}}", source) is not None


def references(text: str) -> list[str]:
    """Return the references to stored files in a text."""
    return re.findall(f"{STORED}[0-9a-f]{{32}}", text)


def secret_name(source: str) -> str:
    """Return the name under which a host fetches a stored file."""
    return SECRET_PREFIX + source.removeprefix(STORED)


def with_sources(cluster: C, change: Callable[[str], str]) -> C:
    """Return a copy of the cluster in which `change` has replaced every name of a file that the operator provides."""

    def new(source: str) -> str:
        return source and change(source)

    bgp = cluster.bgp
    return replace(
        cluster,
        bgp=bgp and replace(bgp, peers=tuple(replace(p, password_file=new(p.password_file)) for p in bgp.peers)),
        files=tuple(replace(file, source=new(file.source)) for file in cluster.files),
        registries={
            name: replace(each, ca_file=new(each.ca_file), password_file=new(each.password_file))
            for name, each in cluster.registries.items()
        },
        proxy=cluster.proxy and replace(cluster.proxy, password_file=new(cluster.proxy.password_file)),
    )


def sources(cluster: Cluster) -> tuple[str, ...]:
    """Return the names of all files that the operator provides, each once."""
    found: dict[str, str] = {}
    with_sources(cluster, lambda source: found.setdefault(source, source))
    return tuple(found)


def bmc_sources(bmcs: Iterable[Bmc | None]) -> list[str]:
    """Return the names of the files of BMCs. They are not among `sources`, because no host may fetch them."""
    return [source for bmc in bmcs if bmc for source in (bmc.password_file, bmc.ca_file) if source]


def with_stored_bmcs(hosts: Iterable[HostEntry], stored: Mapping[str, str]) -> tuple[HostEntry, ...]:
    """Return the hosts with the references in `stored` in place of the names of their BMCs' files."""

    def new(bmc: Bmc) -> Bmc:
        password, ca = (stored.get(each, each) for each in (bmc.password_file, bmc.ca_file))
        return replace(bmc, password_file=password, ca_file=ca)

    return tuple(replace(host, bmc=new(host.bmc)) if host.bmc else host for host in hosts)


def mirror_logins(cluster: Cluster, name: str) -> dict[str, Registry]:
    """Return host → settings for those mirrors of the registry `name` that have credentials."""
    hosts = (urlsplit(url).netloc for url in cluster.registries[name].mirrors)
    return {host: found for host in hosts if (found := cluster.registries.get(host)) and found.username}


def users(cluster: Cluster, file: HostFile) -> set[str]:
    """Return the components that use a file: those that it lists, and those whose settings contain its path.

    A volume can give the file a second path.
    """
    settings: dict[str, object] = {name: (each.extra_args, each.patch) for name, each in cluster.components.items()}
    settings["kubelet"] = (settings.get("kubelet"), cluster.kubelet)
    path = PurePosixPath(file.path)
    found = set(file.components)
    for name, each in settings.items():
        volumes = (volume for volume in cluster.component(name).extra_volumes if path.is_relative_to(volume.host_path))
        paths = (path, *(volume.mount_path / path.relative_to(volume.host_path) for volume in volumes))
        choices = b"|".join(re.escape(document.encode(str(one))[1:-1]) for one in paths)
        if re.search(rb'["=,](' + choices + rb')[",:]', document.encode(each)):
            found.add(name)
    directories = filter(None, map(cluster.component("kubelet").flag, _KUBELET_DIRECTORIES))
    return found | {"kubelet"} if any(map(path.is_relative_to, directories)) else found


def files_for(cluster: Cluster, role: Role) -> tuple[HostFile, ...]:
    """Return the files of a host. A worker gets only the ones that it needs, because files can hold secrets."""
    return tuple(
        file
        for file in cluster.files
        if role == CONTROL_PLANE
        or file.all_hosts
        or file.path.startswith(_SECCOMP)
        or _NODE_COMPONENTS & users(cluster, file)
    )
