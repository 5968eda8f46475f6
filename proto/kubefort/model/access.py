"""The roles of operators, the lifetimes of credentials, and the entries of the audit log."""

from typing import Literal, get_args

from kubefort.model.document import Document

OperatorRole = Literal["viewer", "operator", "admin"]
ROLES: tuple[OperatorRole, ...] = get_args(OperatorRole)
"""Each role may do everything that the roles before it may do."""

TOKEN_LIFETIME_S = 24 * 3600.0
"""The default lifetime of a join token."""

INIT_CONTROL_PLANE_TOKEN_LIFETIME_S = 2 * 3600.0
"""The lifetime of the control-plane tokens that `kfctl init` prints unasked. Such a token gets the cluster's keys."""

OPERATOR_USER_PREFIX = "kubefort:operator:"
"""Begins the Kubernetes user name in the kubeconfig of an operator."""

OPERATORS_BINDING = "kubefort:operators"
"""The ClusterRoleBinding that gives those users the role cluster-admin."""

USER_LIFETIME_S = 8 * 3600.0
"""The default lifetime of the certificate in a user's kubeconfig."""

Outcome = Literal["succeeded", "refused", "failed", "unknown"]


def includes(role: OperatorRole | None, required: OperatorRole) -> bool:
    """Return whether `role` may do what `required` may do. None is a caller that is not an operator."""
    return role is not None and ROLES.index(role) >= ROLES.index(required)


class AuditEntry(Document, frozen=True):
    """One change, issued credential or refused call. It never contains a secret.

    Attributes:
        time: The Unix time on the coordinator's clock. For a repeated call, the time of the last one.
        user: "operator/NAME", "host/NAME", "local/ACCOUNT" (on the coordinator's host), "scheduler" or "anonymous".
        action: The name of the RPC or of the local command.
        outcome: "unknown" if the call is still running, or if it was interrupted and may have taken effect.
        address: The IP address of the caller, or "" if the action did not come over the network.
        details: What the action applied to, such as {"kind": "drain", "operation": "drain-7"}.
        count: The number of calls that the entry stands for. If it is above 1, `first_time` is the time of the first.
    """

    time: float
    user: str
    action: str
    outcome: Outcome
    address: str = ""
    details: dict[str, str] = {}
    count: int = 1
    first_time: float = 0.0
    id: str = ""
