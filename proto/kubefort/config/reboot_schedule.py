"""Validate rebootSchedule in cluster.yaml."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.config.problem import Problem
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import max_unavailable_count
from kubefort.model import windows
from kubefort.model.cluster import RebootSchedule


def schedule_problems(schedule: RebootSchedule) -> Iterator[Problem]:
    """Yield a problem for each invalid window or limit."""
    for index, text in enumerate(schedule.windows):
        try:
            windows.parse(text)
        except InvalidInput as error:
            yield Problem(f"rebootSchedule.windows[{index}]", f"{error.message}; {error.hint}")
    try:
        max_unavailable_count(str(schedule.max_unavailable), 1)
    except InvalidInput:
        yield Problem("rebootSchedule.maxUnavailable", "must be a positive number or a percentage, such as 2 or 25%")
    if not 1 <= schedule.reboot_timeout_minutes <= 720:
        yield Problem("rebootSchedule.rebootTimeoutMinutes", "must be between 1 and 720")
