"""Where things lie on a host. Ours under kubefort's folders, Kubernetes' where kubeadm puts them."""

from __future__ import annotations

from pathlib import Path

CONFIG = Path("/etc/kubefort")
STATE = Path("/var/lib/kubefort")
RUN = Path("/run/kubefort")

AGENT_CONFIG = CONFIG / "agent.yaml"
AGENT_CONFIG_DEFAULT = Path("/usr/share/kubefort/agent.yaml")
OPERATOR_CONFIG = CONFIG / "kfctl.json"
COORDINATORS = CONFIG / "coordinators.json"

IDENTITY = STATE / "identity"
COORDINATOR = STATE / "coordinator"
DATABASE = COORDINATOR / "kubefort.db"
"""Only on the host of a coordinator that works alone. One of several has REPLICA."""
REPLICA = COORDINATOR / "replica.db"
FORCE_TAKEOVER = COORDINATOR / "seize"
"""Asks one of several coordinators to go on alone at its next start; it holds the host's address."""
LOCAL_OPERATOR = "pki/operator"
"""Below the folder of each of several coordinators: the identity of root on its host."""
ARTIFACTS = STATE / "artifacts"
SNAPSHOTS = STATE / "snapshots"
SPEC = STATE / "spec.json"
LEDGER = STATE / "owned.json"

KUBERNETES = Path("/etc/kubernetes")
PKI = KUBERNETES / "pki"
MANIFESTS = KUBERNETES / "manifests"
KUBELET = Path("/var/lib/kubelet")
ETCD_DATA = Path("/var/lib/etcd")

ENROLMENT_PORT = 7443
FLEET_PORT = 7444
