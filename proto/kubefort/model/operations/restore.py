"""What `kfctl restore` asks of `kubefort-coordinator`, what it gets back, and the operation."""

from kubefort.model.document import Document
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Facts

PLAN = "restore.json"
"""The name of the RestorePlan in the directory of the restored coordinator."""


class StoredState(Document, frozen=True):
    """What the coordinator state on a host or in a backup says about its cluster.

    Attributes:
        address: The address of the coordinator that wrote it.
        replica: Its control-plane hosts, and how new it is.
        cas: The certificates (PEM) of the CAs that signed those of the control plane and the coordinator.
        replicated: Every control-plane host had a copy of the state.
        unconfirmed: The state was restored from a backup, and is not confirmed yet.
        saved: The Unix time of the last backup, or 0.
        unverified: Why the backup may be forged, or "".
    """

    address: str
    replica: ReplicaStatus
    cas: str
    replicated: bool = False
    unconfirmed: bool = False
    snapshots: tuple[str, ...] = ()
    saved: float = 0.0
    unverified: str = ""


class RestoreRequest(Document, frozen=True):
    """Restore a cluster on the host with these `facts`.

    Attributes:
        source: The absolute path of a backup, or s3://BUCKET/PREFIX in the store at `s3_endpoint`.
        downloads: A directory that keeps the backup from S3 for the later steps of the same command, or "".
        ca_cert_hashes: The backup must be from a cluster with one of these fleet CAs, if there are any.
        networks: The CIDRs that the host reaches without a gateway.
        bundles: Absolute paths.
        vip, endpoint, service_addresses: New values. An empty one keeps the value in the backup.
    """

    source: str
    facts: Facts
    networks: tuple[str, ...] = ()
    bundles: tuple[str, ...] = ()
    vip: str = ""
    endpoint: str = ""
    service_addresses: tuple[str, ...] = ()
    ignored_checks: tuple[str, ...] = ()
    s3_endpoint: str = ""
    downloads: str = ""
    ca_cert_hashes: tuple[str, ...] = ()


class RestorePlan(Document, frozen=True):
    """A restore that is prepared, or that lacks the bundles of the versions `missing_bundles`.

    Attributes:
        lost: The addresses of the former control-plane hosts and of the former coordinator.
        cas: The certificates (PEM) of the CAs that signed theirs.
        workers: The workers that stay in the cluster.
        consequences: What the operator must know before confirming.
        spec: The host's first spec, for its preflight checks. It has the settings after the restore.
        trusted_keys: See Cluster. Hosts do not get this setting.
        operation, steps: The ID of the journalled operation, and the titles of its phases.
        finished: Whether `kfctl restore` has nothing left to do.
    """

    request: RestoreRequest
    lost: tuple[str, ...]
    cas: str
    workers: tuple[str, ...]
    consequences: tuple[str, ...]
    spec: NodeSpec
    trusted_keys: tuple[str, ...] = ()
    missing_bundles: tuple[str, ...] = ()
    operation: str = ""
    steps: tuple[str, ...] = ()
    finished: bool = False


class RestoreClusterArguments(Document, frozen=True):
    """Start the control plane on `host` from `snapshot` ("" for an external etcd), and delete the nodes `lost`.

    `addons` are installed again, because they contain the former API endpoint.
    """

    host: str
    snapshot: str = ""
    lost: tuple[str, ...] = ()
    addons: tuple[str, ...] = ()
