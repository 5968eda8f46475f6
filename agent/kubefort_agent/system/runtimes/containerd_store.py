"""Read what containerd keeps on disk, also while containerd cannot start.

The layout is the same from 1.0 to 2.3 (containerd: core/metadata/buckets.go, core/snapshots/storage/bolt.go):

    ROOT/io.containerd.metadata.v1.bolt/meta.db          images, containers and snapshots of each namespace
    ROOT/io.containerd.content.v1.content/blobs/         manifests, configurations and layer archives, by digest
    ROOT/io.containerd.snapshotter.v1.NAME/metadata.db   the number of each snapshot
    ROOT/io.containerd.snapshotter.v1.NAME/snapshots/N   its files
    STATE/io.containerd.runtime.v2.task/NAMESPACE/ID     a container that has a shim
"""

import contextlib
import re
import time
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from kubefort.system import file_status
from kubefort.system.paths import CONTAINERD_RECORDS

from kubefort_agent.system.config_edits import get
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.host_paths import HostPaths
from kubefort_agent.system.runtimes import bolt
from kubefort_agent.system.runtimes.containerd import BLOBS, NAMESPACE
from kubefort_agent.system.runtimes.containerd_config import current, locations

TASKS = "io.containerd.runtime.v2.task"
"""In the root directory, it has a directory for each namespace in which a container has run."""
SNAPSHOTTERS = {"overlayfs": "fs", "native": ""}
"""The snapshotters that keep plain directories → where a snapshot's directory has its files."""

_TOKEN_LIFETIME_S = 600
_COMMITTED = b"\x03"
_IN_A_POD = re.compile(r"^.*?kubepods.*?([0-9a-f]{64})", re.MULTILINE)
"""Only the outermost container is containerd's: a pod can run a cluster of its own, as with kind."""


@dataclass(frozen=True)
class LayerSnapshot:
    """An unpacked layer if `committed`, otherwise a writable one. `size` is its disk usage at the commit, in bytes."""

    parent: str
    directory: Path
    committed: bool
    size: int


@dataclass(frozen=True)
class StoredContainer:
    """containerd's record of a container.

    Attributes:
        image: The name of its image.
        snapshot: The key of its snapshot.
        kind: "sandbox", "container", or None if it is not the kubelet's.
        pod: The UID of its pod.
        created: Not decoded, but the values sort by time.
    """

    id: str
    image: str
    snapshot: str
    kind: str | None
    pod: str
    created: bytes


@dataclass(frozen=True)
class Token:
    """The fingerprints of the databases and of the running containers, at the monotonic time `taken`."""

    files: dict[Path, object]
    taken: float

    def is_current(self) -> bool:
        """Return whether nothing has changed. A token expires, because the owner may configure other directories."""
        is_recent = time.monotonic() < self.taken + _TOKEN_LIFETIME_S
        return is_recent and all(fingerprint(path) == recorded for path, recorded in self.files.items())


class ContainerdStore:
    """One view of containerd's data. Each database is read on first use, which can raise as `bolt.read` does.

    Attributes:
        home: containerd's root directory, as a host path.
        is_plain: Whether the snapshots are plain directories below `home`.
        token: Tells whether this view is still current.
    """

    def __init__(self, host: HostPaths, version: str) -> None:
        self._host = host
        places = locations(host.root)
        self.home = Path(places.root)
        self._state = Path(places.state)
        config = current(host.root, version)
        self.snapshotter = config.snapshotter
        plugin = self.snapshotter_directory(self.snapshotter).name
        has_custom_path = any(get(document.data, ("plugins", plugin, "root_path")) for document in config.documents)
        self.is_plain = self.snapshotter in SNAPSHOTTERS and not has_custom_path
        self.id_file = self.home / "io.containerd.grpc.v1.introspection/uuid"
        self.records_file = self.home / CONTAINERD_RECORDS
        self.snapshots_file = self.snapshotter_directory(self.snapshotter) / "metadata.db"
        watched = (self.id_file, self.records_file, self.snapshots_file, self._state / TASKS / NAMESPACE)
        fingerprints: dict[Path, object] = {host.path(path): fingerprint(host.path(path)) for path in watched}
        self.token = Token(fingerprints, taken=time.monotonic())

    def snapshotter_directory(self, name: str) -> Path:
        return self.home / f"io.containerd.snapshotter.v1.{name}"

    def blob(self, digest: str) -> Path:
        """Return the host path of a blob. Raises ValueError for an invalid digest."""
        if not re.fullmatch(r"sha(256|384|512):[0-9a-f]{64,128}", digest):
            raise ValueError(f"invalid digest {digest[:80]!r}")
        return self.home / BLOBS / digest.replace(":", "/")

    @cached_property
    def records(self) -> bolt.Bucket:
        """The content of meta.db, by namespace."""
        return bolt.at(bolt.read(self._host.path(self.records_file)), "v1")

    @cached_property
    def numbered(self) -> bolt.Bucket:
        """The snapshotter's records, by NAMESPACE/NUMBER/KEY."""
        return bolt.at(bolt.read(self._host.path(self.snapshots_file)), "v1", "snapshots")

    @cached_property
    def snapshots(self) -> dict[str, LayerSnapshot | None]:
        """Kubernetes' snapshots by key. The value is None if the snapshotter does not know the snapshot."""
        records = bolt.at(self.records, NAMESPACE, "snapshots", self.snapshotter)
        return {key: self._read_snapshot(record) for key, record in records.items()}

    def _read_snapshot(self, record: bolt.Bucket) -> LayerSnapshot | None:
        """Combine containerd's record of a snapshot with the snapshotter's. Return None if the latter is missing."""
        snapshotter_record = self.numbered.get(bolt.text(record, "name"))
        if not snapshotter_record:
            return None
        number = bolt.number(snapshotter_record, "id")
        subdirectory = SNAPSHOTTERS.get(self.snapshotter, "")
        return LayerSnapshot(
            parent=bolt.text(record, "parent"),
            directory=self._host.path(self.snapshots_file.with_name("snapshots") / str(number) / subdirectory),
            committed=snapshotter_record.get("kind") == _COMMITTED,
            # The size is a signed varint, whose lowest bit is the sign.
            size=bolt.number(snapshotter_record, "size") // 2,
        )

    @cached_property
    def images(self) -> dict[str, str]:
        """The names of Kubernetes' images → the digest of the index or manifest."""
        records = bolt.at(self.records, NAMESPACE, "images")
        return {name: bolt.text(bolt.at(record, "target"), "digest") for name, record in records.items()}

    @cached_property
    def containers(self) -> list[StoredContainer]:
        """The containers in Kubernetes' namespace, oldest first."""
        containers = []
        for id, record in bolt.at(self.records, NAMESPACE, "containers").items():
            labels = bolt.at(record, "labels")
            container = StoredContainer(
                id=id,
                image=bolt.text(record, "image"),
                snapshot=bolt.text(record, "snapshotKey"),
                kind=bolt.text(labels, "io.cri-containerd.kind") or None,
                pod=bolt.text(labels, "io.kubernetes.pod.uid"),
                created=record.get("createdat", b""),
            )
            containers.append(container)
        return sorted(containers, key=lambda container: container.created)

    def is_running(self, id: str, namespace: str = NAMESPACE) -> bool:
        """Return whether a container's process exists. It outlives containerd."""
        try:
            pid = self._host.path(self._state / TASKS / namespace).joinpath(id, "init.pid").read_text().strip()
        except FileNotFoundError:
            return False
        return file_status.exists(self._host.path("/proc").joinpath(pid))

    def has_pod_tasks(self) -> bool:
        """Return whether a container in Kubernetes' namespace has a process, without reading a database."""
        tasks = self._host.path(self._state / TASKS / NAMESPACE).glob("*/")
        return any(self.is_running(task.name) for task in tasks)

    def running(self) -> dict[str, str]:
        """Return ID → namespace for the containers that have a process, without reading a database."""
        tasks = self._host.path(self._state / TASKS).glob("*/*/")
        with_shim = {task.name: task.parent.name for task in tasks if self.is_running(task.name, task.parent.name)}
        return with_shim | dict.fromkeys(self.in_pods(), NAMESPACE)

    def in_pods(self) -> set[str]:
        """Return the IDs of the containers that have a process in a pod's cgroup, even if their shim has died."""
        ids = set()
        for file in self._host.path("/proc").glob("[0-9]*/cgroup"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ids.update(_IN_A_POD.findall(file.read_text(errors="replace")))
        return ids
