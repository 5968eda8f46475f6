"""`kubefort-agent wait-for-disks`, which units run before they start. Every boot waits for its imports."""

import contextlib
import sys
import time
from pathlib import Path
lazy import socket

from kubefort.disks import WAITING, DataDirectory, Disks, etcd_would_found
from kubefort.system import file_status, paths

lazy from kubefort_agent.system import Host
lazy from kubefort_agent.system.runtimes import containerd_store

TIMEOUT_S = 60.0
"""Less than systemd's default timeout for a start."""
INTERVAL_S = 0.5


def wait(service: str, root: Path, timeout: float = TIMEOUT_S) -> int:
    """Wait until `service` may start, and print what it waits for. Return the exit code: 0, or WAITING on a timeout."""
    deadline = time.monotonic() + timeout
    printed_reason = None
    while reason := _start_blocker(service, root):
        if reason != printed_reason:
            sys.stderr.write(f"{service} waits: {reason}; run `kfctl doctor` on this host\n")
            printed_reason = reason
        if time.monotonic() >= deadline:
            return WAITING
        time.sleep(INTERVAL_S)
    with contextlib.suppress(OSError):
        Disks(root).create_on_scratch_disks()
    if service == "coordinator":
        _record_coordinator_directory(root)
    return 0


def _start_blocker(service: str, root: Path) -> str | None:
    """Return why the service must not start yet, or None if it may."""
    disks = Disks(root)
    needed = [directory for directory in disks.recorded() if service in directory.users]
    if missing := disks.missing(needed):
        return "; ".join(data.summary for data in missing.values())
    if service == "kubelet" and etcd_would_found(root):
        return f"{paths.ETCD_DATA} has no data, and kubeadm's manifest would found a new cluster"
    # containerd needs only one directory, its root.
    if service == "containerd" and needed and _would_forget_containers(root, containerd_root=needed[0].path):
        return "its database is empty while containers run, so the kubelet would start each a second time"
    return None


def _would_forget_containers(root: Path, containerd_root: Path) -> bool:
    """Return whether containerd's database is missing or empty although containers of pods are running."""
    database = _below(root, containerd_root / paths.CONTAINERD_RECORDS)
    if file_status.exists(database) and database.stat().st_size > 0:
        return False
    # Any version will do: it only selects the snapshotter.
    store = containerd_store.ContainerdStore(Host(root), version="2.0")
    return store.has_pod_tasks()


def _record_coordinator_directory(root: Path) -> None:
    """Record the coordinator's directory if it is in use. This happens here, because the host may have no agent."""
    is_in_use = file_status.exists(_below(root, paths.DATABASE)) or file_status.exists(_below(root, paths.COORDINATORS))
    if not is_in_use:
        return
    disks = Disks(root)
    records = list(disks.records.values())
    host_name = records[0].host if records else socket.gethostname()
    with contextlib.suppress(OSError):
        _below(root, paths.COORDINATOR).mkdir(0o700, exist_ok=True)
        disks.remember(host_name, DataDirectory("coordinator", paths.COORDINATOR, users=("coordinator",)))


def _below(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")
