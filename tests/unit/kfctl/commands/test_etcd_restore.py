"""kfctl etcd restore: who takes part, what is said before, and that a no is a no."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest
from kfctl.actions.etcd_restore import arguments, roll_call
from kubefort.errors import Refused, Unavailable
from kubefort.model import document
from kubefort.model.operation import RestoreArguments

from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation
from tests.unit.kfctl.conftest import Kfctl
from tests.unit.kfctl.output.test_diagnosis import host, overview

CP1, CP2, W1 = host("cp1"), host("cp2"), host("w1", role="worker")
GONE = msgspec.structs.replace(CP1, connected=False)


def test_all_that_are_connected_take_part_the_first_control_plane_first() -> None:
    assert arguments(overview(GONE, W1, CP2), "s", "", False) == RestoreArguments("cp2", ("w1", "cp2"), "s")
    assert arguments(overview(CP1, CP2), "", "cp2", True) == RestoreArguments("cp2", ("cp1", "cp2"), "", True)
    with pytest.raises(Refused, match="no control-plane host is connected"):
        arguments(overview(GONE, W1), "s", "", False)


async def test_a_host_that_only_looks_connected_is_waited_out() -> None:
    heard = msgspec.structs.replace(CP2, seen=101.0)
    seen = [overview(CP1, CP2), overview(CP1, heard, time=102.0), overview(GONE, heard, time=110.0)]
    assert await roll_call(mock.Mock(overview=mock.AsyncMock(side_effect=seen))) == seen[-1]
    seen[-1] = overview(CP1, heard, time=200.0)
    with pytest.raises(Unavailable, match=r"^cp1: connected, but without a word"):
        await roll_call(mock.Mock(overview=mock.AsyncMock(side_effect=seen)))


def test_what_is_lost_is_said_before_it_is_begun(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = overview(CP1, time=CP1.seen)
    fake.states = [operation("succeeded", warnings=("what is newer is lost",))]
    result = kfctl("etcd", "restore", "good", input="n\n")
    assert (result.exit_code, "Mind: what is newer is lost." in result.stderr) == (1, True)
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]
    assert kfctl("etcd", "restore", "good", input="y\n").exit_code == 0
    begun = fake.requests("StartOperation")[-1]
    assert (begun.dry_run, begun.kind) == (False, "etcd-restore")
    assert document.decode(begun.arguments, RestoreArguments, "") == RestoreArguments("cp1", ("cp1",), "good")


@pytest.mark.parametrize("typed", ["", "good --from-host cp1"])
def test_one_source_is_named(kfctl: Kfctl, typed: str) -> None:
    assert kfctl("etcd", "restore", *typed.split()).exit_code == 2
