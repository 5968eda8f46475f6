"""Check for leftover cluster files, free disk space, and the fsync latency of etcd's disk."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
import time
from pathlib import Path

from kubefort import findings
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Severity
from kubefort.system import files

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.features.preflight import executables
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd_config import locations

KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
MIN_FREE_BYTES = {"/var/lib": 5 * 2**30, "/etc": 20 * 2**20}
SLOW_FSYNC = 0.010
"""In seconds. etcd recommends a 99th percentile of wal_fsync below 10 ms."""


async def empty_directories(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no manifests or data of another cluster would be overwritten (kubeadm: DirAvailable)."""
    wanted = ["/etc/kubernetes/manifests", *(["/var/lib/etcd"] if "etcd" in run_modes(spec) else [])]
    found = []
    for directory in wanted:
        path = host.path(directory)
        names = files.visible(path)
        if directory == "/var/lib/etcd":  # old copies, such as the one that a reset leaves, are not in the way
            names = old_etcd_data.in_use(path)
        if names:
            name = "DirAvailable-" + re.sub(r"[^a-z0-9]", "-", directory)
            message = f"{directory} is not empty (found {', '.join(names[:5])}); it may belong to another cluster"
            hint = f"mv {directory} {directory}.old   # check its contents first"
            found.append(Check(name, "error", message, hint))
    return found


async def no_membership(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host is not a node of another cluster (kubeadm: FileAvailable)."""
    if not host.path(KUBELET_KUBECONFIG).exists():
        return []
    name = "FileAvailable-" + KUBELET_KUBECONFIG.replace("/", "-")
    message = f"{KUBELET_KUBECONFIG} already exists; this host may be a node of another cluster"
    return [Check(name, "error", message, "kubeadm reset   # or the reset command of the tool that set up this host")]


async def disk_space(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that there is enough disk space for the bundle, its binaries and images, and etcd (DiskSpace)."""
    found = executables.lacking_space(host, spec)
    images = locations(host.root).root
    size = sum(artifact.size for artifact in spec.artifacts)
    wanted = MIN_FREE_BYTES | {"/var/lib": MIN_FREE_BYTES["/var/lib"] + 3 * size}
    if host.path(images).is_dir() and host.path(images).stat().st_dev != host.path("/var/lib").stat().st_dev:
        wanted[images] = wanted["/var/lib"]
    for directory, needed in wanted.items():
        path = host.path(directory)
        free = shutil.disk_usage(path).free if path.is_dir() else needed
        if free < needed:
            message = f"{directory} has {free // 2**20} MiB free (requires {needed // 2**20} MiB)"
            severity: Severity = "error" if free < needed // 4 else "warning"
            found.append(findings.DISK_SPACE.check(message, parameter=directory, severity=severity))
    return found


async def etcd_latency(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the second-highest latency of 50 small synced writes (EtcdDiskLatency)."""
    if not spec.is_control_plane:
        return []
    directory = next(each for each in ("/var/lib/etcd", "/var/lib") if host.path(each).is_dir())
    worst = await asyncio.to_thread(_fsync_latency, host.path(directory))
    if worst <= SLOW_FSYNC:
        return []
    took = f"{worst * 1000:.0f} ms"
    wanted = f"{SLOW_FSYNC * 1000:.0f} ms"
    message = f"fsync in {directory} takes up to {took} (etcd recommends less than {wanted})"
    return [Check("EtcdDiskLatency", "warning", message, "move /var/lib/etcd to a faster disk (SSD)")]


def _fsync_latency(directory: Path, writes: int = 50) -> float:
    """Return the second-highest fsync latency in seconds. Stop measuring after two seconds."""
    took = []
    with tempfile.TemporaryFile(dir=directory) as file:
        deadline = time.monotonic() + 2.0
        for _ in range(writes):
            file.write(b"\0" * 2300)
            file.flush()
            before = time.monotonic()
            os.fdatasync(file.fileno())
            took.append(time.monotonic() - before)
            if time.monotonic() > deadline:
                break
    return sorted(took)[-2] if len(took) > 1 else took[0]


CHECKS = {
    "DirAvailable": empty_directories,
    "FileAvailable": no_membership,
    "DiskSpace": disk_space,
    "EtcdDiskLatency": etcd_latency,
}
