"""A leader yields to a coordinator that keeps serving, but not to a previous leader that has just been thawed."""

from unittest.mock import Mock

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.lifecycle.replication import leadership


async def test_leader_yields_only_after_two_responses_in_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leadership, "COMPETING_LEADER_S", 0)
    serves = Refused("another coordinator serves")
    check = Mock(side_effect=[serves, None, serves, None, serves, serves])
    with pytest.raises(Refused):
        await leadership._watch_for_competing_leader(Mock(require_no_competing_leader=check))
    assert check.call_count == 6
