"""Reach the progress of a rollout through its phases."""

from collections.abc import Iterable

from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.lifecycle.rollout.gate import HealthGate, NextBatch, RecordProblems


def batch_with(phases: Iterable[Phase], host: str) -> NextBatch:
    """Return the first batch that has this host."""
    gates = [phase for phase in phases if isinstance(phase, HealthGate | RecordProblems)]
    return next(gate.next_batch for gate in gates if host in gate.next_batch.hosts)
