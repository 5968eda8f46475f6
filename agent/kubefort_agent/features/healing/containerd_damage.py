"""Decide whether containerd's databases are damaged, and whether they may be rebuilt.

The two databases, the snapshots and the blobs refer to each other, so they are rebuilt only together. The agent then
imports the bundle's images again, and the kubelet pulls the others and recreates its containers.
"""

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
from kubefort.system import file_status, files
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
_KUBEFORT_CONTAINER_PREFIX = "kubefort-"
_COMMAND_NOT_FOUND = 127


@dataclass(frozen=True)
class ContainerdDamage:
    """A database that is not valid. `snapshot` is the key of a snapshot that it has lost, if that is the evidence."""

    file: Path
    problem: str
    snapshot: str | None = None

    def __str__(self) -> str:
        return f"{self.file} is damaged ({self.problem})"


def state(store: ContainerdStore) -> Rebuildable:
    return Rebuildable("containerd", store.home)


async def inspect(host: Host) -> tuple[ContainerdStore, ContainerdDamage | None]:
    """Read the databases. Raises OSError or KubefortError if they cannot be read, which is not damage."""
    store = ContainerdStore(host, await host.containerd.version())
    return store, await asyncio.to_thread(_find_damage, host, store)


def _find_damage(host: Host, store: ContainerdStore) -> ContainerdDamage | None:
    try:
        lost = _lost_snapshots(store)
        store.numbered  # noqa: B018 - reads the snapshotter's database even if there are no snapshots
    except bolt.Damaged as error:
        is_records = error.path == host.path(store.records_file)
        return ContainerdDamage(store.records_file if is_records else store.snapshots_file, error.message)
    if store.is_plain and lost:
        return ContainerdDamage(store.snapshots_file, f"it lacks the snapshot {lost[0]}", snapshot=lost[0])
    return None


def _lost_snapshots(store: ContainerdStore) -> list[str]:
    """Return the keys of the layers and containers that containerd has a record of, but its snapshotter has not."""
    used = {container.snapshot for container in store.containers}
    missing = [key for key, snapshot in store.snapshots.items() if snapshot is None]
    # A power cut during a pull can leave a key that nothing uses. containerd collects that by itself.
    return [key for key in missing if key in used or key.startswith("sha256:")]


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


async def failure(host: Host, damage: ContainerdDamage) -> str | None:
    """Have containerd read its databases, and return its error if that confirms the damage.

    Return None if containerd works, is only slow, or fails for a fault of the host, such as a full disk.
    """
    try:
        await host.containerd.read_databases(damage.snapshot)
    except CommandFailed as error:
        timed_out = error.code is None
        if timed_out or error.code == _COMMAND_NOT_FOUND:
            return None
        _, current_damage = await inspect(host)
        if current_damage != damage:  # a snapshot may just have been removed
            return None
        return await _last_error(error.stderr)
    return None


async def _last_error(ctr_output: str) -> str | None:
    """Return the last error of containerd's failed run, or else of ctr. Return None if it is a fault of the host."""
    last_run = await journal.last_run(UNIT)
    # ctr reports a timeout if containerd is down, so only a run that has ended counts then.
    lines = errors(last_run.lines) if last_run.failed else ()
    if not lines:
        lines = errors(ctr_output.splitlines())
    if not lines or blames_the_host(lines[-1:]):
        return None
    return lines[-1] or None  # an empty message confirms nothing


def blocker(host: Host, store: ContainerdStore, damage: ContainerdDamage, error: str) -> Check | None:
    """Return the finding that says why the agent must not rebuild containerd's data now, or None if it may."""
    running = store.running()
    running_namespaces = set(running.values()) - {NAMESPACE}
    if DOCKER_NAMESPACE in running_namespaces and not docker_damage.other_users(host):
        running_namespaces.remove(DOCKER_NAMESPACE)
    other_namespaces = sorted(other_users(host, store) | running_namespaces)
    finding = findings.CONTAINERD_DAMAGED
    if other_namespaces:
        why = f"others use this containerd (namespace {', '.join(other_namespaces)})"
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
    """Return the paths that a rebuild moves aside, in order.

    The file that proves the damage comes last, so that an interrupted rebuild is detected and repeated.
    """
    evidence = store.records_file if damage.snapshot else damage.file
    paths = [path for path in _data_paths(store) if path != evidence]
    return [*paths, evidence]


def _data_paths(store: ContainerdStore) -> list[Path]:
    """Return the paths of containerd's blobs, snapshots and databases."""
    paths = [(store.home / BLOBS).parent]
    for name in SNAPSHOTTERS:
        directory = store.snapshotter_directory(name)
        paths += [directory / "snapshots", directory / "metadata.db"]
    paths.append(store.records_file)
    return paths


def _spans_file_systems(host: Host, store: ContainerdStore) -> bool:
    paths = [host.path(path) for path in (store.home, *_data_paths(store))]
    devices = {path.stat().st_dev for path in paths if file_status.exists(path)}
    return len(devices) > 1


def other_users(host: Host, store: ContainerdStore) -> set[str]:
    """Return the namespaces in which someone other than Kubernetes and Kubefort's Docker containers keeps anything."""
    # A namespace without blobs or snapshots may only have run containers, as Docker does for Kubefort.
    try:
        namespaces = _namespaces_with_data(store)
    except bolt.Damaged:
        certain_users = set(files.visible(host.path(USERS)))  # as `remember_users` recorded them before the damage
        possible_users = set(files.visible(host.path(store.home / TASKS)))
    else:
        certain_users = {name for name in namespaces if bolt.at(store.records, name, "content", "blob")}
        possible_users = namespaces - certain_users
        if _has_manual_containers(store):
            certain_users.add(_BY_HAND)
    # The snapshotter has a database of its own, which may still be valid. Its keys start with "NAMESPACE/".
    with contextlib.suppress(KubefortError):
        certain_users |= {key.partition("/")[0] for key in store.numbered}
    if DOCKER_NAMESPACE in possible_users and not docker_damage.other_users(host):  # only Kubefort uses Docker
        possible_users.remove(DOCKER_NAMESPACE)
    return (certain_users | possible_users) - {NAMESPACE}


def _has_manual_containers(store: ContainerdStore) -> bool:
    """Return whether Kubernetes' namespace has a container that neither the kubelet nor the agent created."""
    return any(
        container.kind is None and not container.id.startswith(_KUBEFORT_CONTAINER_PREFIX)
        for container in store.containers
    )


def _namespaces_with_data(store: ContainerdStore) -> set[str]:
    """Return the namespaces that have an image, a container, a blob or a snapshot. Raises bolt.Damaged."""
    buckets: list[tuple[str, ...]] = [("images",), ("containers",), ("content", "blob")]
    buckets += [("snapshots", name) for name in SNAPSHOTTERS]
    namespaces = set()
    for namespace in store.records:
        if any(bolt.at(store.records, namespace, *bucket) for bucket in buckets):
            namespaces.add(namespace)
    return namespaces


def remember_users(host: Host, store: ContainerdStore) -> None:
    """Record the other users of a containerd whose databases are valid."""
    if not store.records:  # a missing or empty database says nothing about its users
        return
    users = other_users(host, store)
    recorded = set(files.visible(host.path(USERS)))
    for name in users - recorded:
        files.write(host.path(USERS) / name, b"")
    for name in recorded - users:
        files.remove(host.path(USERS) / name)
