"""SELinux labels for the binaries and directories that Kubefort creates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from kubefort.system.paths import KUBELET, KUBERNETES

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.bundled_runtime import CniPlugin
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.label import Label, LabelledDirectory

INHERITED = (KUBERNETES, KUBELET, Path("/etc/containerd"), Path("/etc/cni"), Path("/opt/cni"))
"""New files inherit their directory's label. Debian's policy lets kubelet and containerd use only the right one."""


def labelled(resources: Iterable[Resource]) -> Iterator[Resource]:
    """Yield the resources, each binary and directory followed by its label, so that nothing starts unlabelled."""
    found = tuple(resources)
    for each in (*map(LabelledDirectory, INHERITED), *found) if found else ():
        yield each
        if isinstance(each, Binary):
            yield Label(each.path, Path("/usr/bin") / each.path.name)
        elif isinstance(each, (Directory, CniPlugin)):
            yield Label(each.path, each.path)
