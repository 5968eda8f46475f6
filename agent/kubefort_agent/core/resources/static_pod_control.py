"""Wait for static pods to start, and stop them even if kubelet misses the removal of the manifest.

After it starts, kubelet skips all deletions until it has reached an API server (pkg/kubelet, deletePod: "sources aren't
ready yet"). Such a pod prevents its replacement from starting, even if its container has exited. If the replacement is
etcd or the API server, kubelet then never reaches an API server. At least v1.34.3 and v1.35.6 behave this way.

The functions identify a pod's process by its `name` and, unless that is empty, by one `argument` of its command line.
"""

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.system import file_status, files, log
from kubefort.system.paths import MANIFESTS

from kubefort_agent.system import processes
from kubefort_agent.system.host import Host
from kubefort_agent.system.log_lines import PODS

START_TIMEOUT_S = 6.0
MIN_CONTAINER_AGE_S = 0.5
"""kubelet has seen a container this long after it starts. If kubelet stops earlier, containerd may kill it."""
MIN_KUBELET_AGE_S = 4.0
FIRST_START_S = 30.0
"""A kubelet that is younger than this may still be creating the containers of its static pods."""
STOP_TIMEOUT_S = 35.0
"""More than a pod's grace period."""
BLOCKED_AFTER_S = 60.0
"""Three times the interval at which kubelet reads the manifests if it gets no notification."""

_log = log.get("static-pods")


async def wait_until_started(host: Host) -> None:
    """Wait at most START_TIMEOUT_S for a running kubelet to start the control-plane components that have a manifest."""
    waiting_for = [
        name for name in CONTROL_PLANE_COMPONENTS if file_status.exists(host.path(MANIFESTS / f"{name}.yaml"))
    ]
    deadline = time.monotonic() + START_TIMEOUT_S
    with contextlib.suppress(OSError):
        while waiting_for and processes.named("kubelet", host.root) and time.monotonic() < deadline:
            await asyncio.sleep(processes.POLL_INTERVAL_S)
            waiting_for = [name for name in waiting_for if not _has_started(host, name)]


def _has_started(host: Host, name: str) -> bool:
    """Return whether the component has a process that is newer than its manifest, and that kubelet has seen.

    An older process does not count, because the previous API server keeps running after it frees its port.
    """
    with contextlib.suppress(OSError):
        manifest_age = time.time() - host.path(MANIFESTS / f"{name}.yaml").stat().st_mtime
        for pid in processes.named(name, host.root):
            if MIN_CONTAINER_AGE_S <= processes.age(pid, host.root) <= manifest_age:
                return True
    return False


def is_blocked(host: Host, name: str, argument: str) -> bool:
    """Return whether kubelet has not started a pod that replaces another one, and needs a restart to do so."""
    try:
        written_at = host.path(MANIFESTS / f"{name}.yaml").stat().st_mtime
        manifest_age = time.time() - written_at
        log_directories = list((host.root / PODS).glob(f"kube-system_{name}-*"))
        had_previous_pod = bool(log_directories)
        if manifest_age < BLOCKED_AFTER_S or not had_previous_pod:
            return False
        if _has_tried_to_start(log_directories, written_at) or processes.masters(name, argument, host.root):
            return False
        # A kubelet that is newer than the manifest does not know the previous pod, so it is not blocked by it.
        # Each manifest therefore causes at most one restart.
        return any(processes.age(pid, host.root) > manifest_age for pid in processes.named("kubelet", host.root))
    except OSError:
        return False


def _has_tried_to_start(log_directories: list[Path], manifest_written_at: float) -> bool:
    """Return whether a pod's logs show that kubelet has tried to start it since its manifest was written."""
    if any(directory.stat().st_mtime >= manifest_written_at for directory in log_directories):
        return True
    # A restored manifest reuses its log directory, so new log lines count too. Early ones may be the previous pod's.
    for directory in log_directories:
        for log_file in directory.glob("*/*.log"):
            if log_file.stat().st_mtime >= manifest_written_at + BLOCKED_AFTER_S:
                return True
    return False


async def stop(host: Host, name: str, ports: tuple[int, ...], argument: str) -> None:
    """Remove the manifest, and wait until the pod's process and ports are gone. Raises KubefortError.

    If kubelet does not stop the pod, restart kubelet and terminate the process.
    """
    manifest = host.path(MANIFESTS / f"{name}.yaml")
    if file_status.exists(manifest):
        with contextlib.suppress(OSError):
            # Let a kubelet that has just started create the pod first. A negative sleep returns at once.
            for kubelet_pid in processes.named("kubelet", host.root):
                await asyncio.sleep(MIN_KUBELET_AGE_S - processes.age(kubelet_pid, host.root))
                await _wait_for_first_start(host, name, argument, kubelet_pid)
        files.remove(manifest)
    try:
        await processes.wait_until_gone(name, ports, argument, host.root, STOP_TIMEOUT_S)
    except KubefortError:
        if remaining_pids := _pids_in_pods(host, name, argument):
            _log.warning("kubelet did not stop a static pod; restarting kubelet", pod=name)
            await host.systemd.restart("kubelet.service")  # otherwise kubelet would restart the container
            for pid in remaining_pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        await processes.wait_until_gone(name, ports, argument, host.root, STOP_TIMEOUT_S)


async def _wait_for_first_start(host: Host, name: str, argument: str, kubelet_pid: int) -> None:
    """Wait for a container that a new kubelet is creating. It would otherwise start after it was seen to be gone."""
    deadline = time.monotonic() + FIRST_START_S - processes.age(kubelet_pid, host.root)
    while name in CONTROL_PLANE_COMPONENTS and time.monotonic() < deadline:
        if _pids_in_pods(host, name, argument):
            return
        await asyncio.sleep(processes.POLL_INTERVAL_S)


async def stop_orphan(host: Host, name: str, argument: str, directory: Path) -> None:
    """Stop the component's pod if it runs without a manifest and has mounted `directory`. Raises KubefortError.

    `stop` leaves such a pod behind if kubelet takes longer than FIRST_START_S to create its container.
    """
    if file_status.exists(host.path(MANIFESTS / f"{name}.yaml")):
        return
    pids = _pids_in_pods(host, name, argument)
    if pids and all(_has_mounted(host, pid, directory) for pid in pids):
        await stop(host, name, ports=(), argument=argument)


def _has_mounted(host: Host, pid: int, directory: Path) -> bool:
    """Return whether a process sees the host's directory. Another static pod can have its own volume there."""
    try:
        return host.path(f"/proc/{pid}/root{directory}").samefile(host.path(directory))
    except OSError:
        return False


def _pids_in_pods(host: Host, name: str, argument: str) -> list[int]:
    """Return the component's PIDs that kubelet started. A load balancer is excluded: it may not be Kubefort's."""
    pids = []
    with contextlib.suppress(OSError):
        for pid in processes.masters(name, argument, host.root):
            if name in CONTROL_PLANE_COMPONENTS and "kubepods" in host.path(f"/proc/{pid}/cgroup").read_text():
                pids.append(pid)
    return pids
