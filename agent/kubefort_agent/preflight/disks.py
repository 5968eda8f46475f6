"""Folders that must be empty, room, and how fast etcd's disk makes writes durable."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
import time
from pathlib import Path

from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check

from kubefort_agent.host import Host, etcdcopies

KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
ROOM = {"/var/lib": 5 * 2**30, "/etc": 20 * 2**20}
SLOW_FSYNC = 0.010
"""etcd's own advice: the 99th percentile of wal_fsync below 10 ms."""


async def empty_directories(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's DirAvailable: another cluster's manifests or data are not ours to overwrite."""
    wanted = ["/etc/kubernetes/manifests", *(["/var/lib/etcd"] if "etcd" in run_modes(spec) else [])]
    found = []
    for directory in wanted:
        place = host.path(directory)
        names = sorted(child.name for child in place.iterdir() if child.name != "lost+found") if place.is_dir() else []
        if directory == "/var/lib/etcd":  # old copies, such as the one that a reset leaves, are not in the way
            names = etcdcopies.in_use(place)
        if names:
            name = "DirAvailable-" + re.sub(r"[^a-z0-9]", "-", directory)
            message = f"{directory} holds {', '.join(names[:5])}: it seems to belong to another cluster"
            found.append(
                Check(name, "error", message, f"Look at it, then move it away: mv {directory} {directory}.old")
            )
    return found


async def no_membership(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's FileAvailable: a node of another cluster leaves that one first."""
    if not host.path(KUBELET_KUBECONFIG).exists():
        return []
    name = "FileAvailable-" + KUBELET_KUBECONFIG.replace("/", "-")
    message = f"{KUBELET_KUBECONFIG} is there: this host seems to be a node of another cluster"
    return [Check(name, "error", message, "kubeadm reset   # or, where another tool made it, what that one has for it")]


async def room(host: Host, spec: NodeSpec) -> list[Check]:
    """DiskSpace: what the bundle, its images and etcd need."""
    found = []
    for directory, least in ROOM.items():
        place = host.path(directory)
        needed = least + (3 * sum(artifact.size for artifact in spec.artifacts) if directory == "/var/lib" else 0)
        free = shutil.disk_usage(place).free if place.is_dir() else needed
        if free < needed:
            message = f"{free // 2**20} MiB are free in {directory}, needed are {needed // 2**20} MiB"
            hint = f"df -h {directory}   # make room, or mount a bigger disk"
            found.append(Check("DiskSpace", "error" if free < needed // 4 else "warning", message, hint))
    return found


async def etcd_latency(host: Host, spec: NodeSpec) -> list[Check]:
    """EtcdDiskLatency: the slowest but one of 50 small durable writes."""
    if not spec.is_control_plane:
        return []
    directory = next(each for each in ("/var/lib/etcd", "/var/lib") if host.path(each).is_dir())
    worst = await asyncio.to_thread(_fsync_latency, host.path(directory))
    if worst <= SLOW_FSYNC:
        return []
    took, wanted = f"{worst * 1000:.0f} ms", f"{SLOW_FSYNC * 1000:.0f} ms"
    message = f"a small durable write in {directory} takes up to {took}, etcd wants below {wanted}"
    return [Check("EtcdDiskLatency", "warning", message, "Put /var/lib/etcd on a faster disk (SSD).")]


def _fsync_latency(directory: Path, writes: int = 50) -> float:
    """Seconds of the slowest but one; ends after two seconds at the latest."""
    took = []
    with tempfile.TemporaryFile(dir=directory) as file:
        ends = time.monotonic() + 2.0
        for _ in range(writes):
            file.write(b"\0" * 2300)
            file.flush()
            before = time.monotonic()
            os.fdatasync(file.fileno())
            took.append(time.monotonic() - before)
            if time.monotonic() > ends:
                break
    return sorted(took)[-2] if len(took) > 1 else took[0]


CHECKS = {
    "DirAvailable": empty_directories,
    "FileAvailable": no_membership,
    "DiskSpace": room,
    "EtcdDiskLatency": etcd_latency,
}
