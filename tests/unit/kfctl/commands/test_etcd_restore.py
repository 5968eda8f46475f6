"""kfctl etcd restore: who takes part, what is said before, and that a no is a no."""

from __future__ import annotations

import pytest
from kubefort.model import document
from kubefort.model.operation import RestoreArguments

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation


def test_what_is_lost_is_said_before_it_is_begun(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation("succeeded", warnings=("what is newer is lost",))]
    result = kfctl("etcd", "restore", "good", input="n\n")
    assert (result.exit_code, "Mind: what is newer is lost." in result.stderr) == (1, True)
    assert [request.dry_run for request in fake.requests("StartOperation")] == [True]
    assert kfctl("etcd", "restore", "good", input="y\n").exit_code == 0
    begun = fake.requests("StartOperation")[-1]
    assert (begun.dry_run, begun.kind) == (False, "etcd-restore")
    assert document.decode(begun.arguments, RestoreArguments, "") == RestoreArguments(snapshot="good")


@pytest.mark.parametrize("typed", ["", "good --from-host cp1"])
def test_one_source_is_named(kfctl: Kfctl, typed: str) -> None:
    assert kfctl("etcd", "restore", *typed.split()).exit_code == 2
