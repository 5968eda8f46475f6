"""The SELinux label of a file or directory."""

import errno
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.settings.named_addons import LOCAL_PATH_DIRECTORY
from kubefort.system import file_status, files, process
from kubefort.system.paths import KUBELET, KUBERNETES

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.bundled_runtime import CniPlugin
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.system import Host

INHERITED = (KUBERNETES, KUBELET, Path("/etc/containerd"), Path("/etc/cni"), Path("/opt/cni"))
"""New files inherit their directory's label. Debian's policy lets kubelet and containerd use only the right one."""
VOLUME_LABEL = "system_u:object_r:container_file_t:s0"
"""Confined pods may write to files with this label."""
_DEFAULT_TYPES = (None, "var_lib_t", "unlabeled_t", "default_t", "mnt_t")
"""The types of a directory in /var/lib, or of what is mounted on it, if the host's owner has chosen no label."""


@dataclass(frozen=True)
class LabelledDirectory(Directory):
    """A directory that must exist, so that it gets its label before it has files. An existing one keeps its mode."""

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if file_status.is_dir(host.path(self.path)) else await super().diff(host)


@dataclass(frozen=True)
class VolumeDirectory(LabelledDirectory):
    """A directory for the volumes of pods, with VOLUME_LABEL, which each new volume inherits.

    No policy knows the directory, so a relabel of the file system can reset it. It then gets the label again. A link,
    or a type that the host's owner has chosen, is left alone.

    The volumes in it are never touched. The container runtime labels each one when a pod starts, with the categories
    that keep other pods out.
    """

    async def diff(self, host: Host) -> tuple[str, ...]:
        if self._needs_label(host):
            return (f"{self.path}: SELinux label is {_label_of(host.path(self.path))}, expected {VOLUME_LABEL}",)
        if file_status.is_symlink(host.path(self.path)):
            return ()
        return await super().diff(host)

    async def apply(self, host: Host) -> None:
        directory = host.path(self.path)
        if not file_status.is_dir(directory):
            await super().apply(host)
        if self._needs_label(host):
            os.setxattr(directory, files.SELINUX, VOLUME_LABEL.encode() + b"\0", follow_symlinks=False)

    def _needs_label(self, host: Host) -> bool:
        directory = host.path(self.path)
        if file_status.is_symlink(directory) or not file_status.is_dir(directory):
            return False
        return _type_of(_label_of(directory)) in _DEFAULT_TYPES and not _policy_rejects(host, VOLUME_LABEL)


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
        if not file_status.exists(host.path(self.path)):
            return (f"{self.path}: is missing",)
        label = _label_of(host.path(self.path))
        return await host.cached_check(self.key, label, lambda: self._check(host, label))

    async def _check(self, host: Host, label: str) -> tuple[str, ...]:
        """Compare the current label with the policy's. Only the type counts: user and role do not limit access."""
        if file_status.is_dir(host.path(self.path)) and _type_of(label) in _customizable_types(host):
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
        kind = "dir" if file_status.is_dir(host.path(self.path)) else "file"
        try:
            output = await process.run("matchpathcon", "-n", "-m", kind, str(self.like))
        except process.CommandFailed as error:
            raise KubefortError(
                f"cannot look up the SELinux label of {self.like}: {error.message}",
                "install libselinux-utils (Debian: selinux-utils)",
            ) from error
        return None if output.stdout.startswith("<<none>>") else output.stdout.strip()


def _label_of(path: Path) -> str:
    """Return the label of a file, or "none"."""
    raw_label = files.selinux_label(path) or b"none"
    return raw_label.rstrip(b"\0").decode(errors="replace")


def _policy_rejects(host: Host, label: str) -> bool:
    """Return whether the loaded policy does not know a label, as on a permissive host without rules for containers."""
    try:
        with host.path("/sys/fs/selinux/context").open("r+b", buffering=0) as validator:
            validator.write(label.encode() + b"\0")
    except OSError as error:
        return error.errno == errno.EINVAL
    return False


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

    The INHERITED directories come first, and local-path's directory last, unless there are no resources at all. The
    latter does not wait for the add-on, whose first volume could otherwise come before the label.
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
    yield VolumeDirectory(Path(LOCAL_PATH_DIRECTORY))
