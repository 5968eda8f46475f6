"""Test the bounds on the ping interval that an agent claims."""

import math

import pytest
from kubefort_coordinator.core.agents.pacing import silence_limit


@pytest.mark.parametrize(("ping_s", "limit"), [(0, 15), (-1, 15), (math.nan, 15), (20, 25), (math.inf, 65)])
def test_silence_limit_is_bounded(ping_s: float, limit: float) -> None:
    assert silence_limit(ping_s) == limit
