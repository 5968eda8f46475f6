"""`kubefort-agent wait-for-disks`, which units run before they start. Every boot waits for its imports."""

from __future__ import annotations

import contextlib
import socket
import sys
import time
from pathlib import Path

from kubefort.disks import WAITING, DataDirectory, Disks, etcd_would_found
from kubefort.system import paths

TIMEOUT_S = 60.0
"""Less than systemd's default timeout for a start."""
INTERVAL_S = 0.5


def wait(user: str, root: Path, timeout: float = TIMEOUT_S) -> int:
    """Return 0 once the service `user` may start, or WAITING after `timeout` seconds. Print what it waits for."""
    end = time.monotonic() + timeout
    printed = ""
    while reason := _blocker(user, root):
        if reason != printed:
            sys.stderr.write(f"{user} waits: {(printed := reason)}; run `kfctl doctor` on this host\n")
        if time.monotonic() >= end:
            return WAITING
        time.sleep(INTERVAL_S)
    with contextlib.suppress(OSError):
        Disks(root).create_on_scratch_disks()
    if user == "coordinator":
        _remember_coordinator(root)
    return 0


def _blocker(user: str, root: Path) -> str:
    disks = Disks(root)
    needed = [each for each in disks.recorded() if user in each.users]
    if missing := disks.missing(needed):
        return "; ".join(each.summary for each in missing.values())
    if user == "kubelet" and etcd_would_found(root):
        return f"{paths.ETCD_DATA} has no data, and kubeadm's manifest would found a new cluster"
    if user == "containerd" and needed and _would_forget_containers(root, needed[0].path):
        return "its database is empty while containers run, so the kubelet would start each a second time"
    return ""


def _would_forget_containers(root: Path, home: Path) -> bool:
    database = _below(root, home / paths.CONTAINERD_RECORDS)
    if database.exists() and database.stat().st_size:
        return False
    from kubefort_agent.system import Host
    from kubefort_agent.system.runtimes import containerd_store

    return containerd_store.ContainerdStore(
        Host(root), "2.0"
    ).has_pod_tasks()  # the version only selects the snapshotter


def _remember_coordinator(root: Path) -> None:
    """Record the coordinator's directory here, because its host may have no agent."""
    if any(_below(root, each).exists() for each in (paths.DATABASE, paths.COORDINATORS)):
        disks = Disks(root)
        host = next((each.host for each in disks.records.values()), socket.gethostname())
        with contextlib.suppress(OSError):
            _below(root, paths.COORDINATOR).mkdir(0o700, exist_ok=True)
            disks.remember(host, DataDirectory("coordinator", paths.COORDINATOR, ("coordinator",)))


def _below(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")
