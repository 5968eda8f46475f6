"""Release the pod addresses, and clear the other files, that pods leave forever after a power cut.

The CNI plugins and the kubelet write these files without fsync, and can clean up only those that are intact.
"""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import file_status, files, log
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
    """A file that may have outlasted its pod.

    Attributes:
        fingerprint: Changes when the file is written.
        sandbox: The ID of the sandbox that the file names, if any. That sandbox is not running.
        torn: The content alone proves that the file is damaged.
    """

    path: Path
    fingerprint: object
    sandbox: str | None = None
    torn: bool = False


class LeftoverWatcher(HostWatcher):
    """Acts on a file only if it has stayed unchanged for a whole interval, so never on one that is being written."""

    name = "pod-leftovers"
    interval_s = 15.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._first_seen: dict[Leftover, float] = {}

    async def check(self) -> None:
        """Check once. No process is started unless a file is suspect. Raises KubefortError or OSError."""
        spec = self._spec_to_heal()
        now = self._clock()
        if spec is None or not spec.reaches("node") or is_paused(spec):
            return
        network = pod_networks.network(self._host)
        volume_records = set(self._volume_records())
        network_files = self._network_files(network) if network else set()
        # A Leftover includes its file's fingerprint, so a file that has changed counts as newly seen.
        self._first_seen = {
            leftover: self._first_seen.get(leftover, now) for leftover in volume_records | network_files
        }
        unchanged = {leftover for leftover, since in self._first_seen.items() if now - since >= self.interval_s}

        torn_records = [leftover.path for leftover in volume_records & unchanged]
        if torn_records:
            state = rebuildable.Rebuildable("volume-records", KUBELET)
            await state.recovered(self._host)  # allows another move in this boot
            why = "the kubelet's records of unmounted CSI volumes are damaged"
            await state.move_aside(self._host, torn_records, why)
        suspects = sorted(network_files & unchanged, key=lambda leftover: leftover.path)
        if network and suspects:
            await self._release(network, suspects)

    async def _release(self, network: str, suspects: list[Leftover]) -> None:
        """Move aside those of the suspect leases and cache files that no pod needs."""
        host = self._host
        leases = LEASES / network
        leaked = await self._find_leaked(network, suspects)
        if leaked is None:
            return
        # If host-local holds its lock, the next check tries again.
        with contextlib.suppress(BlockingIOError), pod_networks.lock(host.path(leases)):
            # Skip the files that have changed since they were found.
            paths = [
                leftover.path for leftover in leaked if fingerprint(host.path(leftover.path)) == leftover.fingerprint
            ]
            lease_count = sum(path.parent == leases for path in paths)
            cache_count = len(paths) - lease_count
            why = f"pods that are gone left {lease_count} address(es) and {cache_count} CNI cache file(s) behind"
            await _NETWORK.recovered(host)  # nothing rebuilds these files, so there can be no loop
            await _NETWORK.move_aside(host, paths, why)

    async def _find_leaked(self, network: str, suspects: list[Leftover]) -> list[Leftover] | None:
        """Return the suspects that no pod needs, or None if that cannot be told right now.

        A suspect is either a lease, the file that reserves one pod address, or a file in which the result of a
        sandbox's network setup is cached.
        """
        host = self._host
        # Ask in the order in which a sandbox starts, so that none is missed: its plugins run, it has an address, and
        # containerd knows it.
        if pod_networks.is_adding(host):
            return None
        used_addresses = await pod_networks.assigned(host)
        try:
            existing_containers = await host.containerd.containers()
            running_containers = host.containerd.tasks()
        except CommandFailed as error:  # the probe of containerd reports that, if containerd is the cause
            log.get("pod-leftovers").warning("cannot look for leaked pod addresses", error=error.message)
            return None
        for result in host.path(RESULTS).glob("*"):
            if _sandbox_id(result.name) in running_containers:
                used_addresses |= pod_networks.cached_addresses(result)

        def is_used_lease(leftover: Leftover) -> bool:
            return pod_networks.address_of(leftover.path.name) in used_addresses

        # These sandboxes do not run yet, but already have their address.
        starting_sandboxes = {leftover.sandbox for leftover in self._first_seen if is_used_lease(leftover)}

        def is_leaked(leftover: Leftover) -> bool:
            is_lease = leftover.path.parent == LEASES / network
            if is_lease:
                return leftover.sandbox not in existing_containers and not is_used_lease(leftover)
            if leftover.sandbox in existing_containers:  # a torn file can keep containerd from removing the sandbox
                return leftover.torn and leftover.sandbox not in running_containers
            return leftover.sandbox not in starting_sandboxes and _is_cached_result(leftover.path, network)

        return [suspect for suspect in suspects if is_leaked(suspect)]

    def _network_files(self, network: str) -> set[Leftover]:
        """Return the leases and cache files of the sandboxes that are not running."""
        running = self._host.containerd.tasks()
        return {*self._leases(network, running), *self._cache_files(network, running)}

    def _leases(self, network: str, running: set[str]) -> Iterator[Leftover]:
        """Yield the network's address leases, except those of the `running` sandboxes."""
        for local in self._host.path(LEASES / network).glob("*"):
            if pod_networks.address_of(local.name) is None:
                continue
            with contextlib.suppress(FileNotFoundError):
                file_fingerprint = fingerprint(local)
                sandbox = _sandbox_id(local.read_text(errors="replace"))
                if sandbox not in running:
                    yield Leftover(LEASES / network / local.name, file_fingerprint, sandbox)

    def _cache_files(self, network: str, running: set[str]) -> Iterator[Leftover]:
        """Yield libcni's results and any plugin's torn files, if they are named after a sandbox that does not run."""
        for local in self._host.path(STATE).glob("*/*"):
            sandbox = _sandbox_id(local.name)
            if sandbox is None or sandbox in running or not file_status.is_file(local):
                continue
            with contextlib.suppress(FileNotFoundError):
                path = STATE / local.parent.name / local.name
                file_fingerprint = fingerprint(local)
                torn = files.is_torn(local.read_bytes())
                if torn or _is_cached_result(path, network):
                    yield Leftover(path, file_fingerprint, sandbox, torn)

    def _volume_records(self) -> Iterator[Leftover]:
        """Yield the torn records of CSI volumes that are not mounted. Each keeps a deleted pod's directory in place.

        A pod that still exists does not need its record: the kubelet writes one whenever it mounts the volume.
        """
        kubelet_directory = self._host.path(KUBELET)
        for local in kubelet_directory.glob(_VOLUME_RECORDS):
            with contextlib.suppress(FileNotFoundError):
                if not files.is_torn(local.read_bytes()):
                    continue
                record = KUBELET / local.relative_to(kubelet_directory)
                if not mounts.mounted_below(self._host.root, (str(record.parent),)):
                    yield Leftover(record, fingerprint(local))


def _sandbox_id(text: str) -> str | None:
    """Return the first sandbox ID in a file's name or content, if there is one."""
    match = _SANDBOX.search(text)
    return match[0] if match else None


def _is_cached_result(path: Path, network: str) -> bool:
    """Return whether libcni cached this file for one of the pods' networks."""
    if path.parent != RESULTS:
        return False
    # The name is NETWORK-SANDBOX-INTERFACE.
    file_network = path.name.partition(f"-{_sandbox_id(path.name)}-")[0]
    return file_network in (network, LOOPBACK)
