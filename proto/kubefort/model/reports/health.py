"""Findings, and the results of a health check: of one agent, and of the whole cluster."""

from collections.abc import Iterable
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
MAX_CLOCK_SKEW_S = 30.0
"""The maximum clock skew, which is also the limit for a host that joins."""
EXPIRES_SOON_S = 30 * 86400.0
"""A certificate is reported this long before it expires. The alert KubefortCertificateExpiring has the same limit."""
FLEET_CA_WARNING_S = 365 * 86400.0
"""The fleet CA is reported this long before it expires."""

Life = Literal["alive", "gone", "unknown"]
"""The result of one host's probe of another."""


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


class Finding(AgentReport, frozen=True):
    """Something that is wrong, or that could not be checked. Create it from its declaration in kubefort.findings.

    Attributes:
        reason: The ID of the declaration.
        detail: The cause, such as a pod's state and its last log line.
        fixes: What to do: at least one fix, the least harmful first and the destructive ones last.
        hosts: The affected hosts. Empty if the finding is about the whole cluster.
        subject: The affected component, check, certificate, operation kind or Service (namespace/name), if any.
        variant: Text that differs between hosts that have this finding for different causes. When many hosts are
            reported together, one host of each variant is quoted. The text itself appears only in an admin's JSON.
        operation: The ID of the operation whose messages `detail` quotes, if any. Who may read them depends on it.
    """

    reason: str
    message: str
    detail: str = ""
    fixes: Fixes = ()
    hosts: tuple[str, ...] = ()
    severity: Severity = "error"
    subject: str = ""
    variant: str = ""
    operation: str = ""

    @property
    def command(self) -> str:
        """The fixes as text, one on each line. It is only for printing."""
        return "\n".join(map(str, self.fixes))

    @property
    def host(self) -> str:
        """The affected host if there is exactly one, otherwise empty."""
        return self.hosts[0] if len(self.hosts) == 1 else ""


def healthy(problems: Iterable[Finding]) -> bool:
    """Return whether none of the findings is an error."""
    return not any(finding.severity == "error" for finding in problems)


class ClusterHealth(AgentReport, frozen=True):
    """The result of a health check. Unhealthy components are not listed here, but in the conditions of each host.

    answered   the number of hosts that checked themselves for this request
    max_age    the results of the other hosts, and of the API, are at most this many seconds old
    with_pods  the number of nodes whose last connectivity check, `pods_age` seconds ago, is the newest one
    """

    problems: tuple[Finding, ...] = ()
    answered: int = 0
    max_age: int = 0
    with_pods: int = 0
    pods_age: int = 0
