"""Decide whether containerd's databases are damaged, and whether they may be rebuilt.

The two databases, the snapshots and the blobs refer to each other, so they are rebuilt only together. The agent then
imports the bundle's images again, and the kubelet pulls the others and recreates its containers.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from dataclasses import dataclass
from pathlib import Path

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.hosts.status import Check
from kubefort.model.reports.crash_signatures import blames_the_host, errors
from kubefort.model.text import quoted
from kubefort.system import files
from kubefort.system.paths import STATE
from kubefort.system.process import CommandFailed

from kubefort_agent.features.healing import docker_damage
from kubefort_agent.features.healing.rebuildable import Rebuildable
from kubefort_agent.system import journal
from kubefort_agent.system.host import Host
from kubefort_agent.system.runtimes import bolt
from kubefort_agent.system.runtimes.containerd import BLOBS, NAMESPACE
from kubefort_agent.system.runtimes.containerd_config import UNIT
from kubefort_agent.system.runtimes.containerd_store import SNAPSHOTTERS, TASKS, ContainerdStore

USERS = STATE / "units/containerd-namespaces"
"""Has a file for each namespace of another user, because a damaged database no longer tells."""
DOCKER_NAMESPACE = "moby"
_BY_HAND = f"{NAMESPACE} without the kubelet"
"""Stands for the user of `nerdctl --namespace k8s.io run`."""
_OWN_CONTAINERS = "kubefort-"


@dataclass(frozen=True)
class ContainerdDamage:
    """A database that is not valid. `snapshot` is the key of a snapshot that it has lost, if that is the evidence."""

    file: Path
    problem: str
    snapshot: str = ""

    def __str__(self) -> str:
        return f"{self.file} is damaged ({self.problem})"


def state(store: ContainerdStore) -> Rebuildable:
    return Rebuildable("containerd", store.home)


async def inspect(host: Host) -> tuple[ContainerdStore, ContainerdDamage | None]:
    """Read the databases. Raises OSError or KubefortError if they cannot be read, which is not damage."""
    store = ContainerdStore(host, await host.containerd.version())
    return store, await asyncio.to_thread(_damage, host, store)


def _damage(host: Host, store: ContainerdStore) -> ContainerdDamage | None:
    try:
        # A cut during a pull can leave a key that nothing uses. containerd collects that by itself.
        used = {container.snapshot for container in store.containers}
        unknown = (key for key, each in store.snapshots.items() if each is None)
        lost = [key for key in unknown if key in used or key.startswith("sha256:")]
        store.numbered  # noqa: B018 - it is not read above if there are no snapshots
    except bolt.Damaged as error:
        is_records = error.path == host.path(store.records_file)
        return ContainerdDamage(store.records_file if is_records else store.snapshots_file, error.message)
    if store.is_plain and lost:
        return ContainerdDamage(store.snapshots_file, f"it lacks the snapshot {lost[0]}", lost[0])
    return None


def has_invalid_id(host: Host, store: ContainerdStore) -> bool:
    """Return whether the file with containerd's random ID is damaged. containerd then fails the kubelet's checks."""
    try:
        uuid.UUID(host.path(store.id_file).read_text())
    except FileNotFoundError:
        return False
    except ValueError:
        return True
    return False


def id_state(store: ContainerdStore) -> Rebuildable:
    return Rebuildable("containerd-id", store.home)


async def failure(host: Host, damage: ContainerdDamage) -> str:
    """Return containerd's own error, or "" if containerd works, is only slow, or fails for a fault of the host."""
    try:
        await host.containerd.read_databases(damage.snapshot)
    except CommandFailed as error:
        if error.code in (None, 127) or (await inspect(host))[1] != damage:  # a snapshot may just have been removed
            return ""
        last = await journal.last_run(UNIT)
        lines = errors(last.lines if last.failed else ()) or errors(error.stderr.splitlines())
        # ctr reports a timeout if containerd is down, so only a run that has ended counts then.
        return "" if not lines or blames_the_host(lines[-1:]) else lines[-1]
    return ""


def blocker(host: Host, store: ContainerdStore, damage: ContainerdDamage, error: str) -> Check | None:
    """Return the finding that says why the agent must not rebuild containerd's data now, or None if it may."""
    running = store.running()
    active = set(running.values()) - {NAMESPACE}
    if DOCKER_NAMESPACE in active and not docker_damage.other_users(host):
        active.remove(DOCKER_NAMESPACE)
    elsewhere = sorted(other_users(host, store) | active)
    finding = findings.CONTAINERD_DAMAGED
    if elsewhere:
        why = f"others use this containerd (namespace {', '.join(elsewhere)})"
    elif not store.is_plain or _spans_file_systems(host, store):
        why = f"the agent cannot move the {store.snapshotter} snapshots"
    elif state(store).was_tried(host):
        why = "containerd has not worked since the last rebuild"
    elif running:
        finding = findings.RUNTIME_NEEDS_REBOOT
        why = f"{len(running)} containers still run"
    else:
        return None
    message = f"{damage}, and is not rebuilt because {why}: {quoted('error of containerd', error[:400])}"
    return finding.check(message, parameter=str(store.home))


def parts(store: ContainerdStore, damage: ContainerdDamage) -> list[Path]:
    """Return the paths that a rebuild moves aside, in an order in which each step leaves the evidence in place."""
    directories = [store.snapshotter_directory(name) for name in SNAPSHOTTERS]
    paths = [
        (store.home / BLOBS).parent,
        *(directory / name for directory in directories for name in ("snapshots", "metadata.db")),
    ]
    last = store.records_file if damage.snapshot else damage.file
    return [*(each for each in (*paths, store.records_file) if each != last), last]


def _spans_file_systems(host: Host, store: ContainerdStore) -> bool:
    paths = map(host.path, (store.home, *parts(store, ContainerdDamage(store.records_file, ""))))
    return len({path.stat().st_dev for path in paths if path.exists()}) > 1


def other_users(host: Host, store: ContainerdStore) -> set[str]:
    """Return the namespaces in which someone other than Kubernetes and Kubefort's Docker containers keeps anything."""
    try:
        found = _namespaces(store)
        runs_containers = {name for name in found if not bolt.at(store.records, name, "content", "blob")}
    except bolt.Damaged:
        found = set(files.visible(host.path(USERS)))
        runs_containers = set(files.visible(host.path(store.home / TASKS)))
    else:
        found -= runs_containers & {DOCKER_NAMESPACE}
        if any(not container.kind and not container.id.startswith(_OWN_CONTAINERS) for container in store.containers):
            found.add(_BY_HAND)
    with contextlib.suppress(KubefortError):
        found |= {key.partition("/")[0] for key in store.numbered}
    if DOCKER_NAMESPACE in runs_containers and not docker_damage.other_users(host):
        runs_containers.remove(DOCKER_NAMESPACE)
    return (found | runs_containers) - {NAMESPACE}


def _namespaces(store: ContainerdStore) -> set[str]:
    kinds = (("images",), ("containers",), ("content", "blob"), *(("snapshots", name) for name in SNAPSHOTTERS))
    return {name for name in store.records if any(bolt.at(store.records, name, *kind) for kind in kinds)}


def remember_users(host: Host, store: ContainerdStore) -> None:
    """Record the other users of a containerd whose databases are valid."""
    if not store.records:  # a missing or empty database says nothing about its users
        return
    users = other_users(host, store)
    known = set(files.visible(host.path(USERS)))
    for name in users - known:
        files.write(host.path(USERS) / name, b"")
    for name in known - users:
        files.remove(host.path(USERS) / name)
