"""Wait for static pods to start, and stop them even if kubelet misses the removal of the manifest.

After it starts, kubelet skips all deletions until it has reached an API server (pkg/kubelet, deletePod: "sources aren't
ready yet"). Such a pod prevents its replacement from starting, even if its container has exited. If the replacement is
etcd or the API server, kubelet then never reaches an API server. Seen with v1.34.3 and v1.35.6.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.system import files, log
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
    names = [name for name in CONTROL_PLANE_COMPONENTS if host.path(MANIFESTS / f"{name}.yaml").exists()]
    deadline = time.monotonic() + START_TIMEOUT_S
    with contextlib.suppress(OSError):
        while names and processes.named("kubelet", host.root) and time.monotonic() < deadline:
            await asyncio.sleep(processes.POLL_INTERVAL_S)
            names = [name for name in names if not _has_started(host, name)]


def _has_started(host: Host, name: str) -> bool:
    """Ignore processes older than the manifest: the previous API server keeps running after it frees its port."""
    with contextlib.suppress(OSError):
        written = time.time() - host.path(MANIFESTS / f"{name}.yaml").stat().st_mtime
        return any(
            MIN_CONTAINER_AGE_S <= processes.age(pid, host.root) <= written for pid in processes.named(name, host.root)
        )
    return False


def is_blocked(host: Host, name: str, data: str) -> bool:
    """Return whether kubelet has not started a pod that replaces another one, and needs a restart to do so.

    A new log directory shows that kubelet has tried. A restored manifest keeps its directory, so later log lines count
    too; the previous pod can write the early ones. A kubelet that is newer than the manifest does not know the previous
    pod, so each manifest causes at most one restart.
    """
    with contextlib.suppress(OSError):
        written = host.path(MANIFESTS / f"{name}.yaml").stat().st_mtime
        waited = time.time() - written
        pods = list((host.root / PODS).glob(f"kube-system_{name}-*"))
        tried = any(pod.stat().st_mtime >= written for pod in pods) or any(
            each.stat().st_mtime >= written + BLOCKED_AFTER_S for pod in pods for each in pod.glob("*/*.log")
        )
        if waited >= BLOCKED_AFTER_S and pods and not tried and not processes.masters(name, data, host.root):
            return any(processes.age(pid, host.root) > waited for pid in processes.named("kubelet", host.root))
    return False


async def stop(host: Host, name: str, ports: tuple[int, ...], data: str) -> None:
    """Remove the manifest and wait as `processes.wait_until_gone` does. Raises KubefortError."""
    manifest = host.path(MANIFESTS / f"{name}.yaml")
    if manifest.exists():
        with contextlib.suppress(OSError):
            for pid in processes.named("kubelet", host.root):
                await asyncio.sleep(MIN_KUBELET_AGE_S - processes.age(pid, host.root))
                await _wait_for_first_start(host, name, data, pid)
        files.remove(manifest)
    try:
        await processes.wait_until_gone(name, ports, data, host.root, STOP_TIMEOUT_S)
    except KubefortError:
        if remaining := _in_pods(host, name, data):
            _log.warning("kubelet did not stop a static pod; restarting kubelet", pod=name)
            await host.systemd.restart("kubelet.service")  # otherwise kubelet would restart the container
            for pid in remaining:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        await processes.wait_until_gone(name, ports, data, host.root, STOP_TIMEOUT_S)


async def _wait_for_first_start(host: Host, name: str, data: str, kubelet: int) -> None:
    """Wait for a container that a new kubelet is creating. It would otherwise start after it was seen to be gone."""
    deadline = time.monotonic() + FIRST_START_S - processes.age(kubelet, host.root)
    while name in CONTROL_PLANE_COMPONENTS and time.monotonic() < deadline:
        if _in_pods(host, name, data):
            return
        await asyncio.sleep(processes.POLL_INTERVAL_S)


async def stop_orphan(host: Host, name: str, data: str, directory: Path) -> None:
    """Stop the component's pod if it runs without a manifest, on the host's `directory`. Raises KubefortError.

    `stop` does not wait for a container that kubelet takes longer than FIRST_START_S to create.
    """
    found = [] if host.path(MANIFESTS / f"{name}.yaml").exists() else _in_pods(host, name, data)
    if found and all(_has_mounted(host, pid, directory) for pid in found):
        await stop(host, name, (), data)


def _has_mounted(host: Host, pid: int, directory: Path) -> bool:
    """Return whether a process sees the host's directory. Another static pod can have its own volume there."""
    try:
        return host.path(f"/proc/{pid}/root{directory}").samefile(host.path(directory))
    except OSError:
        return False


def _in_pods(host: Host, name: str, data: str) -> list[int]:
    """Return the component's PIDs that kubelet started. A load balancer is excluded: it may not be Kubefort's."""
    found = []
    with contextlib.suppress(OSError):
        for pid in processes.masters(name, data, host.root):
            if name in CONTROL_PLANE_COMPONENTS and "kubepods" in host.path(f"/proc/{pid}/cgroup").read_text():
                found.append(pid)
    return found
