"""Paths on a host. Kubefort uses its own directories, and kubeadm's paths for Kubernetes files."""

from pathlib import Path

CONFIG = Path("/etc/kubefort")
STATE = Path("/var/lib/kubefort")
RUN = Path("/run/kubefort")

AGENT_CONFIG = CONFIG / "agent.yaml"
AGENT_CONFIG_DEFAULT = Path("/usr/share/kubefort/agent.yaml")
OPERATOR_CONFIG = CONFIG / "kfctl.json"
COORDINATORS = CONFIG / "coordinators.json"
DISK_RECORDS = Path("/etc/kubefort-disks")
"""See kubefort.disks. It is outside of every directory that it describes, including CONFIG."""
SCRATCH_DISKS = Path("/etc/kubefort-scratch-disks")
"""The owner's list of the mount points whose disks are formatted at each boot, one on each line."""
CONTAINERD_RECORDS = "io.containerd.metadata.v1.bolt/meta.db"
"""Relative to containerd's root directory."""

IDENTITY = STATE / "identity"
COORDINATOR = STATE / "coordinator"
BACKUP_RECEIPT = COORDINATOR / "last-backup.json"
DATABASE = COORDINATOR / "kubefort.db"
"""The state of a single coordinator. A replicated coordinator has REPLICA instead."""
BEFORE_MIGRATION = COORDINATOR / "kubefort.db.before-migration"
"""A copy of DATABASE from before the last change of its schema version."""
REPLICA = COORDINATOR / "replica.db"
FORCE_TAKEOVER = COORDINATOR / "force-takeover"
"""Makes a replicated coordinator continue as the only coordinator at its next start. Contains the host's address."""
FLEET_CA = "pki/fleet-ca"
"""How the names of the fleet CA's certificates and keys begin, relative to the coordinator's state directory."""
LOCAL_OPERATOR = "pki/operator"
"""The client certificate of the local root user, relative to a replicated coordinator's state directory."""
ARTIFACTS = STATE / "artifacts"
INCOMING = STATE / "incoming"
"""What kfctl downloads or copies for the coordinator. kfctl removes it once the coordinator has taken it."""
SNAPSHOTS = STATE / "snapshots"
SPEC = STATE / "spec.json"
ROUTES = STATE / "routes.json"
ROUTED_NEIGHBORS = STATE / "routed-neighbors"
PACE = STATE / "pace.json"
LAST_BOOT = STATE / "boot.json"
AGENT_RUNNING = STATE / "agent-running"
"""An empty file that the agent creates, and that kubefort-agent.service removes."""
HELD_LEASES = STATE / "leases"
"""For each component that has led on this host, a file with the ID of that boot and the holder in its Lease."""
LOADED_FILES = STATE / "loaded-files.json"
LEDGER = STATE / "owned.json"
EDITS = STATE / "edits"
COUNTDOWN = RUN / "shutdown.json"
"""Exists while `kfctl shutdown` stops this host. It is in /run, so it cannot reach a later boot."""
SHUTDOWN_REQUEST = RUN / "shutdown-request"
"""Asks a replicated coordinator that finds no leader to accept `kfctl shutdown`."""

KUBERNETES = Path("/etc/kubernetes")
PKI = KUBERNETES / "pki"
MANIFESTS = KUBERNETES / "manifests"
KUBEADM_PATCHES = KUBERNETES / "kubefort-patches"
"""After a hand-back, the host's own settings, for `kubeadm upgrade --patches`."""
POD_ROUTES_SCRIPT = KUBERNETES / "kubefort-pod-routes.sh"
"""Sets up the routed pod network at each boot of a host that has no agent any more."""
KUBELET = Path("/var/lib/kubelet")
ETCD_DATA = Path("/var/lib/etcd")

ENROLMENT_PORT = 7443
FLEET_PORT = 7444
METRICS_PORT = 7446


def self_upgrade(id: int) -> Path:
    """Return the directory of a self-upgrade. Its installer writes its progress to the file `state` there."""
    return STATE / f"self-upgrade-{id}"
