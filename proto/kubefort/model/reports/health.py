"""Problems and their reasons, and the results of a health check: of one agent, and of the whole cluster."""

from __future__ import annotations

import enum
from typing import Literal

from kubefort.model.hosts.status import AgentReport, Check, Condition, Severity
from kubefort.model.reports.fixes import Fixes

ADDONS_CHECK = "Addons"
"""The name in --ignore-preflight-errors that stops `init` and `join` from waiting for add-ons, DNS and Services."""

PLUGIN_PHASE = "check-network-plugin"
"""The phase that ends `init` and `join` with `podNetwork: external`. It does not require the nodes to be Ready."""

COMPLETE_PHASE = "complete-bootstrap"
"""The phase of `init` after which the cluster accepts other operations. Add-ons are installed after it."""

ALLOW_WORKLOADS = (
    "echo '{apiVersion: kubefort.dev/v1, kind: Cluster, controlPlaneWorkloads: true}' >workloads.yaml\n"
    "kfctl apply -f workloads.yaml"
)
"""The commands that let the control-plane hosts of any cluster run workloads."""

CHECK_INTERVAL_S = 60.0
"""Each agent checks its host at least this often."""
MAX_RESULT_AGE_S = CHECK_INTERVAL_S + 10.0
BUSY_GRACE_S = 60.0
"""On a busy host, timeouts are an error only after they have lasted this long without a single answer."""

Life = Literal["alive", "gone", "unknown"]
"""The result of one host's probe of another."""


class Reason(enum.StrEnum):
    """The kind of a Problem, for code, scripts and alert rules. docs/concepts/health.md describes each one."""

    # From the health check of an agent; see kubefort.findings.
    DNS_TIMEOUT = "DNSTimeout"
    DNS_FAILED = "DNSLookupFailed"
    LOCAL_DNS_FAILED = "NodeLocalDNSFailed"
    SERVICE_UNREACHABLE = "ServiceUnreachable"
    NO_SERVICE_ROUTE = "NoRouteToServices"
    PROXY_UNHEALTHY = "KubeProxyUnhealthy"
    TUNNEL_BLOCKED = "TunnelBlocked"
    TUNNEL_MTU = "TunnelMTUTooSmall"
    TUNNEL_NOT_CHECKED = "TunnelNotChecked"
    UNKNOWN = "HealthUnknown"
    RUNTIME_UNHEALTHY = "ContainerRuntimeUnhealthy"
    CONTAINERD_CONFIG = "ContainerdConfigIneffective"
    CONTAINERD_DROP_IN = "ContainerdDropIn"
    CONTAINERD_NOT_CHECKED = "ContainerdNotChecked"
    DUPLICATE_MANIFEST = "DuplicateManifest"

    # From the health check of the coordinator.
    ADDON_CRASH_LOOP = "AddonCrashLoop"
    ADDON_CANNOT_START = "AddonCannotStart"
    ADDON_UNSCHEDULABLE = "AddonUnschedulable"
    ADDON_NOT_READY = "AddonNotReady"
    ADDON_MISSING = "AddonMissing"
    ADDON_FAILED = "AddonNotInstalled"
    ADDON_MODIFIED = "AddonModified"
    NODE_NOT_READY = "NodeNotReady"
    NODE_CONDITION = "NodeCondition"
    WORKLOADS_NOT_CHECKED = "WorkloadsNotChecked"
    PERMISSION_MISSING = "PermissionMissing"
    API_SERVICE_UNAVAILABLE = "APIServiceUnavailable"
    WEBHOOK_UNAVAILABLE = "WebhookUnavailable"
    NO_SCHEDULABLE_NODE = "NoSchedulableNode"
    NETWORK_PLUGIN_MISSING = "NetworkPluginMissing"
    POLICY_NOT_ENFORCED = "NetworkPolicyNotEnforced"
    POD_SUBNET_LOW = "PodSubnetAlmostFull"
    KUBELET_CSR_PENDING = "KubeletCSRPending"
    API_NOT_CHECKED = "APICheckFailed"
    CONTROLLER_FAILING = "ControllerFailing"
    AGENT_TIMEOUT = "AgentNotResponding"
    PENDING = "HealthCheckPending"

    # From the connectivity check.
    POD_NOT_REPLACEABLE = "PodNotReplaceable"
    POD_NOT_CREATED = "PodNotCreated"
    POD_CANNOT_START = "PodCannotStart"
    POD_UNREACHABLE = "PodUnreachable"
    NEW_SERVICE_UNREACHABLE = "NewServiceUnreachable"
    POD_DNS_FAILED = "PodDNSFailed"
    HOST_PORT_UNREACHABLE = "HostPortUnreachable"
    KUBELET_UNREACHABLE = "KubeletUnreachable"
    CONNECTIVITY_NOT_CHECKED = "ConnectivityNotChecked"

    # From the coordinator's checks for the loss of a host, for `kfctl doctor` only.
    DNS_ON_ONE_HOST = "DNSOnOneHost"
    BMC_FAILED = "BMCFailed"
    BMC_MISMATCH = "BMCMismatch"
    BMC_UNVERIFIED = "BMCUnverified"
    BMC_NOT_CHECKED = "BMCNotChecked"
    BMC_MISSING = "BMCMissing"
    COORDINATOR_NOT_POWERED = "CoordinatorCannotBePoweredOn"

    # Of Service addresses. All but the last are also reasons of Events on the Service.
    POOL_EXHAUSTED = "AddressPoolExhausted"
    UNKNOWN_POOL = "UnknownAddressPool"
    ADDRESS_IN_USE = "AddressInUse"
    ADDRESS_NOT_IN_POOL = "AddressNotInPool"
    INVALID_ADDRESS_REQUEST = "InvalidAddressRequest"
    LEFT_TO_OTHER = "LeftToOtherLoadBalancer"
    ADDRESS_CONFLICT = "AddressConflict"
    NO_ELIGIBLE_NODE = "NoEligibleNode"
    ADDRESS_NOT_HELD = "AddressNotHeld"
    ADDRESS_HELD_TWICE = "AddressHeldTwice"
    SERVICES_NOT_WATCHED = "ServicesNotWatched"

    # Of a host's last report; see kubefort.model.reports.concerns.
    IDENTITY_CONTESTED = "IdentityContested"
    HOST_REFUSED = "HostRefused"
    IDENTITY_INVALID = "IdentityInvalid"
    AGENT_DISCONNECTED = "AgentDisconnected"
    HOST_UNREACHABLE = "HostUnreachable"
    HOST_OFF = "HostPoweredOff"
    HOST_FENCED = "HostFenced"
    HOST_HELD_OFF = "HostHeldOff"
    HOST_REBOOTING = "HostRebooting"
    HOST_NOT_FENCED = "HostNotFenced"
    NO_STATUS = "NoStatus"
    PREFLIGHT_FAILED = "PreflightFailed"
    HOST_CHECK_FAILED = "HostCheckFailed"
    UNKNOWN_FINDING = "UnknownFinding"
    DATA_MISSING = "DataMissing"
    ADDRESS_LOST = "AddressLost"
    CLOCK_SKEW = "ClockSkew"
    CLOCK_SET_BACK = "ClockSetBack"
    COMPONENT_UNHEALTHY = "ComponentUnhealthy"
    CERTIFICATE_EXPIRING = "CertificateExpiring"
    SERVED_CERTIFICATE_EXPIRING = "ServedCertificateExpiring"
    CA_ROTATION_UNFINISHED = "CARotationUnfinished"
    HOST_PAUSED = "HostPaused"
    HOST_DIVERGED = "HostDiverged"
    CONVERGING = "Converging"
    NOT_CONVERGED = "NotConverged"
    VERSION_MISMATCH = "VersionMismatch"
    REBOOT_REQUIRED = "RebootRequired"
    REBOOT_UNRESOLVED = "RebootUnresolved"
    BGP_SESSION_DOWN = "BgpSessionDown"
    BFD_SESSION_DOWN = "BfdSessionDown"
    BGP_NOT_RESPONDING = "BgpNotResponding"
    BGP_UNREADABLE = "BgpStatusUnreadable"

    # Of the whole cluster; see kubefort.diagnosis.
    NO_CLUSTER = "NoCluster"
    RESTORE_NOT_CONFIRMED = "RestoreNotConfirmed"
    OPERATORS_NOT_CONFIRMED = "OperatorsNotConfirmed"
    OPERATION_FAILED = "OperationFailed"
    OPERATION_PAUSED = "OperationPaused"
    OPERATION_WAITING = "OperationWaiting"
    UPGRADE_UNFINISHED = "UpgradeUnfinished"
    NODE_LEFT_CORDONED = "NodeLeftCordoned"
    JOIN_UNFINISHED = "JoinUnfinished"
    REMOVAL_UNFINISHED = "RemovalUnfinished"
    ETCD_MEMBER_STOPPED = "EtcdMemberStopped"
    KEY_ROTATION_UNFINISHED = "KeyRotationUnfinished"
    OPERATION_BLOCKED = "OperationBlocked"
    ETCD_QUORUM_LOST = "EtcdQuorumLost"
    ETCD_DATA_UNEXPECTED = "EtcdDataUnexpected"
    ETCD_MEMBERS_DIFFER = "EtcdMemberListDiffers"
    EVEN_CONTROL_PLANE_COUNT = "EvenControlPlaneCount"
    EXTERNAL_CSR_PENDING = "ExternalCSRPending"
    VIP_NOT_RESPONDING = "VipNotResponding"
    VIP_NOT_HELD = "VipNotHeld"
    VIP_NOT_ANNOUNCED = "VipNotAnnounced"
    VIP_HELD_TWICE = "VipHeldTwice"
    VIP_ROUTER_CONFLICT = "VipRouterConflict"
    SNAPSHOT_MISSING = "SnapshotMissing"
    SNAPSHOT_TOO_OLD = "SnapshotTooOld"
    SNAPSHOT_NOT_UPLOADED = "SnapshotNotUploaded"
    BACKUP_MISSING = "BackupMissing"
    BACKUP_OUTDATED = "BackupOutdated"
    REBOOT_STOPPED = "RebootStopped"
    FLEET_CA_EXPIRING = "FleetCAExpiring"
    FLEET_CA_ROTATION_UNFINISHED = "FleetCARotationUnfinished"
    ENDPOINT_REMOVED = "EndpointRemoved"
    ENDPOINT_ON_ONE_HOST = "EndpointOnOneHost"
    SINGLE_COORDINATOR = "SingleCoordinator"
    KUBERNETES_OUTDATED = "KubernetesOutdated"
    CONTAINERD_OUTDATED = "ContainerdOutdated"

    # From `kfctl doctor` itself.
    COORDINATOR_UNAVAILABLE = "CoordinatorUnavailable"
    STATE_MAY_BE_OUTDATED = "StateMayBeOutdated"
    NO_BUNDLE = "NoBundle"
    UNIT_NOT_RUNNING = "UnitNotRunning"
    FILE_DAMAGED = "FileDamaged"
    OPERATOR_CERTIFICATE_EXPIRING = "OperatorCertificateExpiring"


class HostHealth(AgentReport, frozen=True):
    """An agent's answer to CheckHealth. Everything in it was measured after the request arrived.

    conditions   the host's components and container runtimes
    vip          the status of kubefort-vip; empty if it does not run on this host or does not respond
    checks       the failed checks of cluster DNS, Services, kube-proxy and the tunnel; `name` is the reason
    vip_unknown  see NodeStatus
    busy         the host is overloaded, which may explain a timeout
    spare_bytes  what Kubefort's state directory can take without coming near the kubelet's eviction threshold
    proxy_stale  the host needs a kube-proxy pod, and none confirms that it has synced its rules since it started
    """

    conditions: tuple[Condition, ...] = ()
    vip: dict[str, object] = {}
    checks: tuple[Check, ...] = ()
    vip_unknown: bool = False
    busy: bool = False
    spare_bytes: int | None = None
    proxy_stale: bool = False


class Problem(AgentReport, frozen=True):
    """Something that is wrong, or that could not be checked.

    detail    the cause, such as a pod's state and its last log line
    fixes     what to do: at least one of them, the least harmful first and the destructive ones last
    hosts     the affected hosts; empty if the problem concerns the whole cluster
    subject   the component, check, certificate, operation kind or Service (namespace/name) with the problem, if any
    """

    reason: Reason
    message: str
    detail: str = ""
    fixes: Fixes = ()
    hosts: tuple[str, ...] = ()
    severity: Severity = "error"
    subject: str = ""

    @property
    def command(self) -> str:
        """The fixes as text, one on each line. It is only for printing."""
        return "\n".join(map(str, self.fixes))

    @property
    def host(self) -> str:
        """The affected host if there is exactly one, otherwise empty."""
        return self.hosts[0] if len(self.hosts) == 1 else ""


class ClusterHealth(AgentReport, frozen=True):
    """The result of a health check. Unhealthy components are not listed here, but in the conditions of each host.

    answered   the number of hosts that checked themselves for this request
    max_age    the results of the other hosts, and of the API, are at most this many seconds old
    with_pods  the number of nodes whose last connectivity check, `pods_age` seconds ago, is the newest one
    """

    problems: tuple[Problem, ...] = ()
    answered: int = 0
    max_age: int = 0
    with_pods: int = 0
    pods_age: int = 0
