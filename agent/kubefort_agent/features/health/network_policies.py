"""Report a host that should enforce network policies, and does not."""

from pathlib import Path

from kubefort import findings
from kubefort.errors import describe
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.policies import QUEUE, TABLE

from kubefort_agent.system.network import policy_rules


def check_enforcement(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    """Return a warning unless the kernel has the enforcer's queue and rules.

    Only the coordinator knows whether any policy exists, which makes it an error.
    """
    if spec.cluster.network_policies != "enforced" or not spec.reaches("node"):
        return ()
    try:
        if not policy_rules.is_queue_bound(root):
            reason = f"no process reads the netfilter queue {QUEUE}"
        elif not policy_rules.has_rules():
            reason = f"the nftables table {TABLE} has lost its rules"
        else:
            return ()
    except OSError as error:
        reason = f"cannot read the enforcer's queue and rules: {describe(error)}"
    return (findings.POLICY_ENFORCER_DOWN.check(reason),)
