"""Waiting for static pods to begin; and ending one, also where kubelet misses that its manifest has gone.

It skips every deletion until it has heard from an API server since its start (pkg/kubelet, deletePod: "sources aren't
ready yet"). Seen with v1.35.6: such a pod runs on, and keeps the next one of its name from starting.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.system import files, log
from kubefort.system.paths import MANIFESTS

from kubefort_agent.host import processes
from kubefort_agent.host.host import Host

START_S = 6.0
HEARD_S = 0.5
"""So long after a program began, kubelet has heard of it; were it stopped before, containerd might end the program."""
YOUNG_S = 4.0
USUAL_S = 35.0
"""More than a pod's grace period."""

_log = log.get("static-pods")


async def wait_until_started(host: Host) -> None:
    """Wait until a running kubelet has started the control plane's programs that have a manifest; START_S at most."""
    names = [name for name in CONTROL_PLANE_COMPONENTS if host.path(MANIFESTS / f"{name}.yaml").exists()]
    deadline = time.monotonic() + START_S
    with contextlib.suppress(OSError):
        while names and processes.named("kubelet", host.root) and time.monotonic() < deadline:
            await asyncio.sleep(processes.POLL_INTERVAL_S)
            names = [name for name in names if not _runs(host, name)]


def _runs(host: Host, name: str) -> bool:
    """A process that is older than the manifest is of the former pod: an API server lives on when its port is free."""
    with contextlib.suppress(OSError):
        written = time.time() - host.path(MANIFESTS / f"{name}.yaml").stat().st_mtime
        return any(HEARD_S <= processes.age(pid, host.root) <= written for pid in processes.named(name, host.root))
    return False


async def stop(host: Host, name: str, ports: tuple[int, ...], data: str) -> None:
    """Remove the manifest, and wait as `processes.gone` does. Raises KubefortError."""
    manifest = host.path(MANIFESTS / f"{name}.yaml")
    if manifest.exists():
        with contextlib.suppress(OSError):
            for pid in processes.named("kubelet", host.root):
                await asyncio.sleep(YOUNG_S - processes.age(pid, host.root))
        files.remove(manifest)
    try:
        await processes.wait_until_gone(name, ports, data, host.root, USUAL_S)
    except KubefortError:
        if left := _in_pods(host, name, data):
            _log.warning("kubelet has not ended a pod", pod=name)
            await host.systemd.restart("kubelet.service")  # or it would start the container again
            for pid in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        await processes.wait_until_gone(name, ports, data, host.root, USUAL_S)


def _in_pods(host: Host, name: str, data: str) -> list[int]:
    """A component's processes that kubelet has started. A load balancer of that name may be anybody's."""
    found = []
    with contextlib.suppress(OSError):
        for pid in processes.masters(name, data, host.root) if data else processes.named(name, host.root):
            if name in CONTROL_PLANE_COMPONENTS and "kubepods" in host.path(f"/proc/{pid}/cgroup").read_text():
                found.append(pid)
    return found
