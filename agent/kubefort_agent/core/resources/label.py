"""The SELinux label of a file or directory."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files, process
from kubefort.system.paths import KUBELET, KUBERNETES

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.bundled_runtime import CniPlugin
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.system import Host

INHERITED = (KUBERNETES, KUBELET, Path("/etc/containerd"), Path("/etc/cni"), Path("/opt/cni"))
"""New files inherit their directory's label. Debian's policy lets kubelet and containerd use only the right one."""


@dataclass(frozen=True)
class LabelledDirectory(Directory):
    """A directory that must exist, so that it gets its label before it has files. An existing one keeps its mode."""

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if host.path(self.path).is_dir() else await super().diff(host)


@dataclass(frozen=True)
class Label(Resource):
    """Gives `path` the label that the host's policy assigns to the path `like`.

    Policies know /usr/bin/containerd, but not the directory that holds Kubefort's binaries. The label is checked like
    any other state, so it returns after a relabel of the file system. Kubefort does not change the policy. Like
    restorecon, it keeps a directory's type if the policy calls it customizable: the host's owner has set it.
    """

    path: Path
    like: Path
    background: bool = field(default=False, compare=False)

    @property
    def key(self) -> str:
        return f"SELinux label of {self.path}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if not host.path(self.path).exists():
            return (f"{self.path}: is missing",)
        raw_label = files.selinux_label(host.path(self.path)) or b"none"
        label = raw_label.rstrip(b"\0").decode(errors="replace")
        return await host.cached_check(self.key, label, lambda: self._check(host, label))

    async def _check(self, host: Host, label: str) -> tuple[str, ...]:
        """Compare the current label with the policy's. Only the type counts: user and role do not limit access."""
        if host.path(self.path).is_dir() and _type_of(label) in _customizable_types(host):
            return ()
        wanted = await self._policy_label(host)
        if not wanted or _type_of(label) == _type_of(wanted):
            return ()
        return (f"{self.path}: SELinux label is {label}, expected {wanted}",)

    async def apply(self, host: Host) -> None:
        if wanted := await self._policy_label(host):
            os.setxattr(host.path(self.path), files.SELINUX, wanted.encode() + b"\0")

    async def _policy_label(self, host: Host) -> str | None:
        """Return the label that the policy assigns to the path `like`, or None if it assigns none."""
        kind = "dir" if host.path(self.path).is_dir() else "file"
        try:
            output = await process.run("matchpathcon", "-n", "-m", kind, str(self.like))
        except process.CommandFailed as error:
            raise KubefortError(
                f"cannot look up the SELinux label of {self.like}: {error.message}",
                "install libselinux-utils (Debian: selinux-utils)",
            ) from error
        return None if output.stdout.startswith("<<none>>") else output.stdout.strip()


def _type_of(label: str) -> str | None:
    """Return the type in a label of the form USER:ROLE:TYPE:LEVEL, or None if it has none."""
    parts = label.split(":")
    return parts[2] if len(parts) > 2 else None


def _customizable_types(host: Host) -> set[str]:
    types: set[str] = set()
    for path in host.path(Path("/etc/selinux")).glob("*/contexts/customizable_types"):
        types.update(path.read_text().split())
    return types


def labelled(resources: Iterable[Resource]) -> Iterator[Resource]:
    """Yield the resources, each binary and directory followed by its Label, so that nothing starts unlabelled.

    The INHERITED directories come first, unless there are no resources at all.
    """
    host_resources = list(resources)
    if not host_resources:
        return
    inherited_directories = [LabelledDirectory(path) for path in INHERITED]
    for resource in (*inherited_directories, *host_resources):
        yield resource
        if isinstance(resource, Binary):
            yield Label(resource.path, like=Path("/usr/bin") / resource.path.name, background=resource.background)
        elif isinstance(resource, (Directory, CniPlugin)):
            yield Label(resource.path, like=resource.path)
