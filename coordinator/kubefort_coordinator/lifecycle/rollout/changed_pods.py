"""Decide from repeated connectivity checks whether a change has broken the pods of a batch of hosts."""

from collections.abc import Collection
from dataclasses import dataclass

from kubefort.model.hosts.connectivity import Step

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.rollout import pods_gate, records
from kubefort_coordinator.lifecycle.rollout.startup import ChangeVerdict

RETRY_S = 3.0
BROKEN_S = 30.0
"""How long the checks may keep failing on a host, for example while the pod network's own pods recover."""
MAX_INCONCLUSIVE_S = 1800.0
"""Limits the gate's timeout for checks that are only slow or cannot run, so that a revert fits into the phase."""


def required_steps(coordinator: Coordinator, hosts: Collection[str]) -> dict[str, tuple[Step, ...]]:
    """Return the steps of the check that worked before the change, for those of `hosts` on which any did."""
    passed_steps = records.running(coordinator).passed_steps
    return {name: steps for name, steps in passed_steps.items() if steps and name in hosts}


@dataclass
class PodsWatch:
    """The checks of one batch since its change or its revert. Times are monotonic seconds.

    Attributes:
        _failing_since: When the first check failed; None if none has.
        _verdict: The result of the last check; None before the first.
    """

    _failing_since: float | None = None
    _next_check_at: float = 0.0
    _verdict: ChangeVerdict | None = None

    @property
    def has_passed(self) -> bool:
        return self._verdict == ChangeVerdict()

    async def judge(self, coordinator: Coordinator, hosts: tuple[str, ...]) -> ChangeVerdict:
        """Check the pods of `hosts` if a check is due, and return whether they work as they did before."""
        required = required_steps(coordinator, hosts)
        is_too_soon = coordinator.monotonic() < self._next_check_at
        if self._verdict is not None and (self.has_passed or is_too_soon):
            return self._verdict
        wait = await feature.prepare(coordinator, hooks.CheckPods(required)) if required else None
        if not wait:
            self._verdict = ChangeVerdict()
            return self._verdict

        now = coordinator.monotonic()
        if self._failing_since is None:
            self._failing_since = now
        failing_s = now - self._failing_since
        self._next_check_at = now + RETRY_S + failing_s / 10  # the longer it lasts, the less often pods are started
        limit_s = min(pods_gate.settings(coordinator).timeout_s, MAX_INCONCLUSIVE_S)
        if any(_is_host_to_blame(coordinator, name, steps) for name, steps in required.items()):
            limit_s = min(limit_s, BROKEN_S)
        failure = f"waited {limit_s:.0f} s for {wait}" if failing_s >= limit_s else None
        self._verdict = ChangeVerdict(wait, failure)
        return self._verdict


def _is_host_to_blame(coordinator: Coordinator, name: str, steps: Collection[Step]) -> bool:
    """Return whether the last check of a host has evidence that one of `steps` is broken there."""
    result = coordinator.connectivity.by_node.get(name)
    fault = result.broken(steps) if result else None
    # If no pod can be created, a webhook is the likely cause.
    return fault is not None and fault.kind == "failed" and fault.step != "create"
