"""All that the coordinator knows, as `kfctl status` is told it."""

from __future__ import annotations

from typing import Literal

from kubefort.model.cluster import CAName, Cluster, RunMode, StoreKind, Taint
from kubefort.model.document import Document
from kubefort.model.health import ClusterHealth
from kubefort.model.operation import OperationState
from kubefort.model.spec import Stage
from kubefort.model.status import NodeStatus

IdentityState = Literal["valid", "expired", "revoked"]


class SigningRequest(Document, frozen=True):
    """What waits to be signed by an external CA. `name` is like cp1.apiserver; `request` is PEM."""

    name: str
    ca: CAName
    csr: str


class HostOverview(Document, frozen=True):
    """A host as the coordinator knows it; `seen` is the time of the last sign of life, seconds since 1970.

    run_modes   of the components that it runs, by name
    kubernetes_version   that it has, or leaves; upgrading_to: "" or the one it is on its way to
    labels, taints   that an operator gave it
    unfinished   components whose settings here are not the cluster's: a change of these stopped half way
    paused_until   its agent changes nothing until then, seconds since 1970
    identity    ended or revoked: the host is admitted again with a token only
    refused     why a machine that shows its identity is not let in; `refused_hint` says what to do
    strayed     fields of its spec that changed after the backup from which this record was restored: it keeps them
    silent      it is not connected, and nothing at its address answers, not even with a refusal
    """

    name: str
    role: str
    address: str
    stage: Stage
    generation: int
    connected: bool
    last_seen: float = 0.0
    status: NodeStatus | None = None
    run_modes: dict[str, RunMode] = {}
    kubernetes_version: str = ""
    upgrading_to: str = ""
    identity: IdentityState = "valid"
    paused_until: float = 0.0
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    pending_settings: tuple[str, ...] = ()
    refusal: str = ""
    refused_hint: str = ""
    diverged: tuple[str, ...] = ()
    unreachable: bool = False


class SnapshotOverview(Document, frozen=True):
    """A copy of etcd's data. `taken` and `checked`, when a restore of it last succeeded (0: it does not count), in
    seconds since 1970; `size` in bytes, packed and encrypted; `revision` and `keys` of etcd's; `uploaded`: to S3."""

    name: str
    created: float
    verified: float
    size: int
    revision: int
    keys: int
    kubernetes_version: str
    uploaded: bool = False


class BackupOverview(Document, frozen=True):
    """The last coordinator backup. `taken` is in seconds since 1970.

    missing_keys   files in the coordinator's directory that a restore needs and that the backup lacks
    changed        parts of the coordinator's state that changed after the backup, such as "hosts"
    """

    created: float
    missing_keys: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()


class Overview(Document, frozen=True):
    """What the coordinator knows. `time` by its clock; `former_version`: where `kfctl upgrade rollback` would go.

    store     where its record lies now, whatever the cluster's settings say; `address`: of the one that answers
    health    the result of a health check, if the caller requested one
    """

    version: str
    time: float
    cluster: Cluster | None = None
    hosts: tuple[HostOverview, ...] = ()
    operations: tuple[OperationState, ...] = ()
    previous_version: str = ""
    snapshots: tuple[SnapshotOverview, ...] = ()
    csrs: tuple[SigningRequest, ...] = ()
    store: StoreKind = "sqlite"
    address: str = ""
    backup: BackupOverview | None = None
    health: ClusterHealth | None = None
