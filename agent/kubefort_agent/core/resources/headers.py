"""The headers of the files that were written without one: by an earlier version of Kubefort, or by kubeadm."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import file_status, files

from kubefort_agent.core.resources import limits_at_boot, module, resolv_conf, shutdown_delay, sysctl
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host, header


@dataclass(frozen=True)
class Headers(Resource):
    """Adds the header to each of the files that lacks it, and changes nothing else.

    The files' own resources cannot do that: applying one restarts its component, or moves the virtual IP.
    """

    paths: tuple[Path, ...]
    key = "file headers"
    check_interval_s = 60.0

    async def diff(self, host: Host) -> tuple[str, ...]:
        return tuple(f"{path}: lacks its header" for path in self.paths if _lacks_header(host, path))

    async def apply(self, host: Host) -> None:
        for path in self.paths:
            if not _lacks_header(host, path):
                continue
            file = host.path(path)
            before = file.stat()
            files.rewrite(file, header.of(path) + file.read_bytes())
            # systemd and the agent take a newer file for one that the running process has not read.
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def _lacks_header(host: Host, path: Path) -> bool:
    """Return whether a file needs its header. A link is the owner's, and an empty file masks another one."""
    file = host.path(path)
    if file_status.is_symlink(file) or not file_status.is_file(file):
        return False
    content = file.read_bytes()
    return bool(content) and not content.startswith(header.of(path))


def paths_with_header(resources: Iterable[Resource]) -> tuple[Path, ...]:
    """Return the files of these resources that get a header."""
    paths = dict.fromkeys(_own_file(resource) for resource in resources)
    return tuple(path for path in paths if path is not None and header.is_allowed_in(path))


def _own_file(resource: Resource) -> Path | None:
    """Return the file whose content Kubefort generates for a resource, or None if there is none."""
    path = None
    match resource:
        case File() | LiveFile() | StaticPod() | Kubeconfig() | OperatorFile(is_generated=True):
            path = resource.path
        case Unit() if resource.content:
            path = resource.path
        case limits_at_boot.LimitsAtBoot():
            path = limits_at_boot.PATH
        case module.Module():
            path = module.PATH
        case resolv_conf.PodResolvConf():
            path = resolv_conf.PATH
        case shutdown_delay.ShutdownDelay():
            path = shutdown_delay.PATH
        case sysctl.Sysctl():
            path = sysctl.PATH
    return path
