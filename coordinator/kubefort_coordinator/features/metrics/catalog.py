"""Every metric of Kubefort. docs/reference/metrics.md has the same table, and a test compares the two."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

ALL: list[Metric] = []


@dataclass(frozen=True, eq=False)
class Metric:
    name: str
    kind: Literal["gauge", "counter"]
    labels: tuple[str, ...]
    help: str

    def sample(self, value: float, *label_values: str) -> MetricSample:
        """Return a sample of this metric. `label_values` are in the order of `labels`."""
        return MetricSample(self, value, label_values)


class MetricSample(NamedTuple):
    """One value of a metric."""

    metric: Metric
    value: float
    label_values: tuple[str, ...]


def _add(name: str, labels: str, help: str) -> Metric:
    """Define a metric. `labels` are separated by spaces. A name that ends in _total is a counter."""
    kind: Literal["gauge", "counter"] = "counter" if name.endswith("_total") else "gauge"
    metric = Metric(f"kubefort_{name}", kind, tuple(labels.split()), help)
    ALL.append(metric)
    return metric


BUILD = _add("coordinator_build_info", "version", "Always 1.")
LEADER = _add("coordinator_leader", "", "1 if this coordinator serves agents and kfctl, 0 if it follows.")
STORE = _add("coordinator_store_info", "store", "Always 1. The store is sqlite or etcd.")
STORE_SIZE = _add("coordinator_store_size_bytes", "", "Size of the local database, with its write-ahead log.")
CLIENT_EXPIRY = _add(
    "scrape_certificate_expiration_timestamp_seconds", "", "Expiry of the client certificate of this scrape."
)

CONNECTIONS = _add("coordinator_connections", "port", "Open connections to the enrolment port or the fleet port.")
RPCS = _add("coordinator_rpcs_started_total", "method", "Calls that were started.")
RPC_ERRORS = _add("coordinator_rpc_errors_total", "method code", "Calls that were answered with an error.")
RPCS_TIMED = _add("coordinator_unary_rpcs_finished_total", "method", "Finished calls that have a single response.")
RPC_SECONDS = _add("coordinator_unary_rpc_seconds_total", "method", "Time that those calls took.")

CLUSTER = _add("cluster_info", "name kubernetes_version", "Always 1.")
PATCH = _add("patch_available", "kubernetes_version", "1 while this newer patch release is known, otherwise absent.")
PROBLEM = _add(
    "problem",
    "reason severity",
    "1 for each reason that kfctl doctor would report, as far as the checks in the background find it.",
)
HOSTS = _add("hosts", "role state", "Hosts in each state, according to their last reports.")
APPLIED = _add(
    "resources_applied_total",
    "reason",
    "Resources that agents applied: ChangeApplied, DriftRepaired or RestoredAtStart.",
)
OPERATIONS = _add("operations", "kind status", "Operations in the journal.")
OPERATION_FAILED = _add("operation_failed", "kind", "1 if an operation failed, and was not aborted or replaced.")
PHASES = _add("operation_phases", "kind status", "Phases of the running operations.")
PROGRESS = _add(
    "operation_progress_timestamp_seconds", "kind", "When the slowest running operation last started or ended a phase."
)
VIP_HOLDERS = _add("cluster_vip_holders", "", "Hosts that report holding a layer 2 virtual IP. Absent without one.")
VIP_ANNOUNCERS = _add("cluster_vip_announcers", "", "Hosts that announce a BGP virtual IP. Absent without one.")
ADDRESS_HOLDERS = _add("service_address_holders", "address service", "Hosts that hold or announce a Service address.")
ADDRESS_PROBLEMS = _add("service_address_problems", "reason", "Problems of Service addresses, as in kfctl doctor.")
FLEET_CA_EXPIRY = _add("fleet_ca_expiration_timestamp_seconds", "", "Expiry of the fleet CA.")
SNAPSHOT = _add("etcd_snapshot_timestamp_seconds", "", "When the newest verified etcd snapshot was saved, or 0.")
UPLOAD = _add(
    "etcd_snapshot_uploaded_timestamp_seconds", "", "When the newest snapshot in S3 was saved, or 0. Absent without S3."
)
SNAPSHOT_INTERVAL = _add("etcd_snapshot_interval_seconds", "", "Interval of scheduled snapshots, or 0 if they are off.")
BACKUP = _add("backup_timestamp_seconds", "", "When the last backup was made, or 0.")

HOST = _add("host_info", "host role kubernetes_version agent_version", "Always 1.")
CONNECTED = _add("host_connected", "host", "1 if the agent is connected.")
CONVERGED = _add("host_converged", "host", "1 if the host matches its current spec.")
HEALTHY = _add("host_healthy", "host", "1 if no component of the host has failed.")
DRIFT = _add("host_drift_repairs_total", "host", "Resources that the agent restored after drift.")
EXPIRY = _add(
    "host_certificate_expiration_timestamp_seconds", "host", "Earliest expiry of a certificate or CA of the host."
)
COMPONENT = _add(
    "host_component_healthy", "host component", "0 if the component has failed. For a worker, present only while 0."
)
PENDING = _add("host_pending_resources", "host", "Reasons why the host has not converged. Absent if there is none.")
LAST_SEEN = _add("host_last_seen_timestamp_seconds", "host", "Last report of a disconnected host to this leader.")
AWAY = _add("host_away", "host state", "1 while the host is Off, Fenced, HeldOff or Rebooting, otherwise absent.")
PAUSED = _add("host_paused", "host", "1 while the host is paused, otherwise absent.")
REBOOT = _add("host_reboot_required", "host", "1 while the host requires a reboot, otherwise absent.")
VIP_HOLDER = _add(
    "host_vip_holder", "host", "1 if this connected control-plane host holds or announces the virtual IP."
)
BGP_SESSION = _add(
    "host_bgp_session_up", "host peer", "1 if the BGP session is established. Absent if that is unknown."
)
BFD_SESSION = _add("host_bfd_session_up", "host peer", "0 if BFD is down although the BGP session is established.")
ANNOUNCED = _add("host_bgp_announced_routes", "host", "Routes that the host announces to at least one BGP peer.")
ERROR = _add("host_error", "host reason", "1 while a connected host has an error that no other metric shows.")
