"""Turn on the enforcement of network policies in a running cluster."""

import contextlib
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.network.policies import KERNEL_CHECK, WORKLOAD
from kubefort.model.operations.operation import Loss
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import AT_ONCE, DONE, Done, Outcome, Phase, Wait, Withdrawn
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.health import network_policies
from kubefort_coordinator.lifecycle.hosts import preflight

_ANSWER_S = 15.0


@dataclass(frozen=True)
class CheckEnforcer(Phase):
    """Before any host gets the setting, check that all kernels can run the enforcer, and that no other one runs."""

    skipped: tuple[str, ...] = ()
    name: ClassVar[str] = "check-enforcer"
    title: ClassVar[str] = "Check that the hosts can enforce network policies"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if other := await network_policies.find_enforcer(coordinator.kubernetes(), besides_own=True):
            raise Withdrawn(
                f"cannot set `networkPolicies: enforced`: the DaemonSet {other} already enforces them",
                "remove that DaemonSet first, or keep it with `networkPolicies: unmanaged`; nothing was changed",
            )
        names = [host.name for host in coordinator.hosts.members() if host.name not in self.skipped]
        results = await preflight.of_settings(coordinator, KERNEL_CHECK, dict.fromkeys(names, "enforced"))
        if any(check.severity == "error" for _, check in results):
            raise Withdrawn(
                f"cannot set `networkPolicies: enforced`: {preflight.report(results)}", "nothing was changed"
            )
        return Done(preflight.report(results))


@dataclass(frozen=True)
class WaitForEnforcement(Phase):
    """Wait until each host's kernel shows that the policies are enforced. The enforcer's pod is Ready before that."""

    skipped: tuple[str, ...] = ()
    _confirmed: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "wait-for-enforcement"
    title: ClassVar[str] = "Wait until the hosts enforce network policies"
    deadline: ClassVar[float] = 300.0
    timeout_hint: ClassVar[str] = (
        f"read `kubectl -n kube-system logs --prefix -l k8s-app={WORKLOAD}`, then run `kfctl operation resume`"
    )

    async def run(self, coordinator: Coordinator) -> Outcome:
        names = {host.name for host in coordinator.hosts.members()} - set(self.skipped)
        remaining = sorted(names - self._confirmed)
        answers = await fan_out(remaining, coordinator.questions.ask_health, timeout=_ANSWER_S, at_once=AT_ONCE)
        for name, health in answers.results.items():
            if not any(check.name == findings.POLICY_ENFORCER_DOWN.id for check in health.checks):
                self._confirmed.add(name)
        if waiting := sorted(names - self._confirmed):
            return Wait(f"{format_names(waiting)} to enforce network policies", 2.0, left=len(waiting))
        return DONE


async def losses(coordinator: Coordinator, old: Cluster, new: Cluster) -> list[Loss]:
    """Return the traffic that ends, because policies that had no effect so far get one."""
    if old.network_policies == "enforced" or new.network_policies != "enforced":
        return []
    policies = "existing network policies"
    with contextlib.suppress(KubefortError, TimeoutError):
        names = await within(network_policies.POLICIES_S, network_policies.sample(coordinator.kubernetes()))
        if not names:
            return []
        policies = f"network policies {format_names(names)}"
    return [Loss("service", f"the {policies} take effect: connections that they do not allow end")]
