"""The rollout: the one way in which an operation changes the hosts of a running cluster.

    baseline ─▶ for each control-plane host: gate, shift traffic, step ─▶ for each batch of workers: gate, step ─▶ gate

An operation provides the step, which returns the phases that change one batch of hosts:

    class RestartArguments(RolloutOptions, frozen=True):  # adds hosts, max_unavailable, groups, gate, ...
        component: str

    def phases(arguments, coordinator):
        def step(batch):
            return [Restart(hosts=batch, component=arguments.component)]  # usually a subclass of ChangeHosts

        return rollout.phases(arguments, coordinator, step, restarts=[arguments.component])

Its OperationType is passed through `operation_type`, and uses `resolve`, `check`, `warnings` and `ended` from here. Its
kfctl command has the decorator `rollout_options`. `resolve` fixes the hosts, their order and their zones.

The rollout stores which hosts are pending, active, done or put off (progress.py). Its phases are those of the batches
that have begun, and of those that `next_batches` foresees. If a gate or a drain changes which hosts go next, the
remaining phases are planned again.

If a step can affect pods, a connectivity check before and after it decides whether its hosts return to service.
A step that changes settings runs the second check itself, and reverts its batch if that fails.

A gate must never block a repair. By default, a rollout therefore starts on any cluster, and its gates only require that
the cluster is no worse than at the start. Planned maintenance passes `require_healthy` instead.
"""

from kubefort_coordinator.lifecycle.rollout.change import ended
from kubefort_coordinator.lifecycle.rollout.operation import operation_type
from kubefort_coordinator.lifecycle.rollout.plan import (
    GATE,
    RolloutSections,
    batches,
    check,
    host_groups,
    phases,
    replan,
    resolve,
    sections,
    warnings,
    without_removed,
    zones_of,
)
from kubefort_coordinator.lifecycle.rollout.progress import Batch

__all__ = [
    "GATE",
    "Batch",
    "RolloutSections",
    "batches",
    "check",
    "ended",
    "host_groups",
    "operation_type",
    "phases",
    "replan",
    "resolve",
    "sections",
    "warnings",
    "without_removed",
    "zones_of",
]
