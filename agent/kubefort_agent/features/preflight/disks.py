"""Check for leftover cluster files, free disk space, and the fsync latency of etcd's disk."""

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
from kubefort.system import file_status, files

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.features.preflight import executables
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd_config import locations

KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
MEMBERSHIP_CHECK = "FileAvailable-" + KUBELET_KUBECONFIG.replace("/", "-")
MIN_FREE_BYTES = {"/var/lib": 5 * 2**30, "/etc": 20 * 2**20}
SLOW_FSYNC = 0.010
"""In seconds. etcd recommends a 99th percentile of wal_fsync below 10 ms."""


async def empty_directories(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no manifests or data of another cluster would be overwritten (kubeadm: DirAvailable)."""
    directories = ["/etc/kubernetes/manifests"]
    if "etcd" in run_modes(spec):
        directories.append("/var/lib/etcd")
    checks = []
    for directory in directories:
        path = host.path(directory)
        names = files.visible(path)
        if directory == "/var/lib/etcd":  # old copies, such as the one that a reset leaves, are not in the way
            names = old_etcd_data.in_use(path)
        if names:
            name = "DirAvailable-" + re.sub(r"[^a-z0-9]", "-", directory)
            message = f"{directory} is not empty (found {', '.join(names[:5])}); it may belong to another cluster"
            hint = f"mv {directory} {directory}.old   # check its contents first"
            checks.append(Check(name, "error", message, hint))
    return checks


async def no_membership(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host is not a node yet (kubeadm: FileAvailable)."""
    if not file_status.exists(host.path(KUBELET_KUBECONFIG)):
        return []
    message = f"{KUBELET_KUBECONFIG} already exists; kubeadm or another tool has set this host up as a node"
    hint = "kubeadm reset   # or the reset command of that other tool; it deletes this node's pods and etcd data"
    return [Check(MEMBERSHIP_CHECK, "error", message, hint)]


async def disk_space(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that there is enough disk space for the bundle, its binaries and images, and etcd (DiskSpace).

    The needed size is an estimate, so a shortage is an error only if less than a quarter of it is free.
    """
    checks = executables.lacking_space(host, spec)
    bundle_bytes = sum(artifact.size for artifact in spec.artifacts)
    needed_by_directory = dict(MIN_FREE_BYTES)
    needed_by_directory["/var/lib"] += 3 * bundle_bytes
    # If containerd keeps its images on a disk of their own, that needs as much.
    image_directory = locations(host.root).root
    image_path = host.path(image_directory)
    if file_status.is_dir(image_path) and image_path.stat().st_dev != host.path("/var/lib").stat().st_dev:
        needed_by_directory[image_directory] = needed_by_directory["/var/lib"]

    for directory, needed in needed_by_directory.items():
        path = host.path(directory)
        if not file_status.is_dir(path):
            continue
        free = shutil.disk_usage(path).free
        if free < needed:
            message = f"{directory} has {free // 2**20} MiB free (requires {needed // 2**20} MiB)"
            severity: Severity = "error" if free < needed // 4 else "warning"
            checks.append(findings.DISK_SPACE.check(message, parameter=directory, severity=severity))
    return checks


async def etcd_latency(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the second-highest latency of 50 small synced writes (EtcdDiskLatency)."""
    if not spec.is_control_plane:
        return []
    directory = next(
        candidate for candidate in ("/var/lib/etcd", "/var/lib") if file_status.is_dir(host.path(candidate))
    )
    latency = await asyncio.to_thread(_fsync_latency, host.path(directory))
    if latency <= SLOW_FSYNC:
        return []
    took = f"{latency * 1000:.0f} ms"
    wanted = f"{SLOW_FSYNC * 1000:.0f} ms"
    message = f"fsync in {directory} takes up to {took} (etcd recommends less than {wanted})"
    return [Check("EtcdDiskLatency", "warning", message, "move /var/lib/etcd to a faster disk (SSD)")]


def _fsync_latency(directory: Path, writes: int = 50) -> float:
    """Return the second-highest fsync latency in seconds. Stop measuring after two seconds."""
    latencies = []
    with tempfile.TemporaryFile(dir=directory) as file:
        deadline = time.monotonic() + 2.0
        for _ in range(writes):
            file.write(b"\0" * 2300)  # the size that etcd's disk benchmark with fio uses for a WAL write
            file.flush()
            before = time.monotonic()
            os.fdatasync(file.fileno())
            latencies.append(time.monotonic() - before)
            if time.monotonic() > deadline:
                break
    return sorted(latencies)[-2] if len(latencies) > 1 else latencies[0]


CHECKS = {
    "DirAvailable": empty_directories,
    "FileAvailable": no_membership,
    "DiskSpace": disk_space,
    "EtcdDiskLatency": etcd_latency,
}
