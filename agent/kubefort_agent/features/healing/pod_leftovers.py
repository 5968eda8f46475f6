"""Release the pod addresses, and clear the other files, that pods leave forever after a power cut.

The CNI plugins and the kubelet write these files without fsync, and can clean up only those that are intact.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import files, log
from kubefort.system.paths import KUBELET
from kubefort.system.process import CommandFailed

from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.healing import rebuildable
from kubefort_agent.system import mounts
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.pods import pod_networks
from kubefort_agent.system.pods.pod_networks import LEASES, LOOPBACK, RESULTS, STATE

_NETWORK = rebuildable.Rebuildable("pod-network", STATE)
_VOLUME_RECORDS = "pods/*/volumes/kubernetes.io~csi/*/vol_data.json"
_SANDBOX = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")


@dataclass(frozen=True)
class Leftover:
    """A file whose `sandbox` ("" if it names none) is not running. `fingerprint` changes when the file is written."""

    path: Path
    fingerprint: object
    sandbox: str = ""
    torn: bool = False


class LeftoverWatcher(HostWatcher):
    """Acts on a file only if it has stayed unchanged for a whole interval, so never on one that is being written."""

    name = "pod-leftovers"
    interval_s = 15.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._seen: dict[Leftover, float] = {}  # → when it was first seen

    async def check(self) -> None:
        """Check once. No process is started unless a file is suspect. Raises KubefortError or OSError."""
        spec = self._spec_to_heal()
        now = self._clock()
        if spec is None or not spec.reaches("node") or is_paused(spec):
            return
        network = pod_networks.network(self._host)
        records = set(self._volume_records())
        cached = set(self._network_files(network)) if network else set()
        self._seen = {each: self._seen.get(each, now) for each in records | cached}
        before = {each for each, since in self._seen.items() if now - since >= self.interval_s}
        if torn := [each.path for each in records & before]:
            state = rebuildable.Rebuildable("volume-records", KUBELET)
            await state.recovered(self._host)
            await state.move_aside(self._host, torn, "the kubelet's records of unmounted CSI volumes are damaged")
        if lasting := sorted(cached & before, key=lambda each: each.path):
            await self._release(network, lasting)

    async def _release(self, network: str, suspects: list[Leftover]) -> None:
        """Ask in the order in which a sandbox starts: its plugins run, it has an address, containerd knows it."""
        host = self._host
        leases = LEASES / network
        if pod_networks.is_adding(host):
            return
        used = await pod_networks.assigned(host)
        try:
            sandboxes, running = await host.containerd.containers(), host.containerd.tasks()
        except CommandFailed as error:  # the probe of containerd reports that, if containerd is the cause
            log.get("pod-leftovers").warning("cannot look for leaked pod addresses", error=error.message)
            return
        for result in host.path(RESULTS).glob("*"):
            used |= pod_networks.cached_addresses(result) if _sandbox(result.name) in running else set()
        starting = {each.sandbox for each in self._seen if pod_networks.address_of(each.path.name) in used}

        def is_leaked(each: Leftover) -> bool:
            if each.path.parent == leases:
                return each.sandbox not in sandboxes and pod_networks.address_of(each.path.name) not in used
            if each.sandbox in sandboxes:  # a torn file can keep containerd from removing the sandbox
                return each.torn and each.sandbox not in running
            return each.sandbox not in starting and _is_result(each.path, network)

        leaked = list(filter(is_leaked, suspects))
        with contextlib.suppress(BlockingIOError), pod_networks.lock(host.path(leases)):
            paths = [each.path for each in leaked if fingerprint(host.path(each.path)) == each.fingerprint]
            count = sum(path.parent == leases for path in paths)
            why = f"pods that are gone left {count} address(es) and {len(paths) - count} CNI cache file(s) behind"
            await _NETWORK.recovered(host)  # nothing rebuilds these files, so there can be no loop
            await _NETWORK.move_aside(host, paths, why)

    def _network_files(self, network: str) -> Iterator[Leftover]:
        """Yield the network's leases, and the files of libcni and other plugins that are named after a sandbox."""
        host = self._host
        running = self._host.containerd.tasks()
        for local in (each for each in host.path(LEASES / network).glob("*") if pod_networks.address_of(each.name)):
            with contextlib.suppress(FileNotFoundError):
                written, sandbox = fingerprint(local), _sandbox(local.read_text(errors="replace"))
                if sandbox not in running:
                    yield Leftover(LEASES / network / local.name, written, sandbox)
        for local in host.path(STATE).glob("*/*"):
            if (sandbox := _sandbox(local.name)) and sandbox not in running and local.is_file():
                with contextlib.suppress(FileNotFoundError):
                    path, written = STATE / local.parent.name / local.name, fingerprint(local)
                    if (torn := files.is_torn(local.read_bytes())) or _is_result(path, network):
                        yield Leftover(path, written, sandbox, torn)

    def _volume_records(self) -> Iterator[Leftover]:
        """Yield the torn records that keep a deleted pod's directory. The kubelet writes one whenever it mounts."""
        base = self._host.path(KUBELET)
        for path in base.glob(_VOLUME_RECORDS):
            with contextlib.suppress(FileNotFoundError):
                record = KUBELET / path.relative_to(base)
                if files.is_torn(path.read_bytes()) and not mounts.mounted_below(
                    self._host.root, (str(record.parent),)
                ):
                    yield Leftover(record, fingerprint(path))


def _sandbox(text: str) -> str:
    found = _SANDBOX.search(text)
    return found[0] if found else ""


def _is_result(path: Path, network: str) -> bool:
    """Return whether libcni cached this file for one of the pods' networks."""
    return path.parent == RESULTS and path.name.partition(f"-{_sandbox(path.name)}-")[0] in (network, LOOPBACK)
