"""Change the address of a lab cluster's API under load."""

import dataclasses
from collections.abc import Sequence

from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

SWITCH = "Switch every kubelet to the new API endpoint"


def change_under_load(operator: Operator, new: str, argv: Sequence[str]) -> None:
    """Run a command. Assert that no request fails: to the old address until the switch, and to `new` from then on."""
    old, number = operator.vip or operator.first.address, len(operator.get("namespaces")["items"])

    def load(at: str, name: str) -> Load:
        return Load(dataclasses.replace(operator, vip=at), writes=5, reads=10, watches=2, name=f"{name}-{number}")

    before, after = load(old, "old"), load(new, "new")
    with before, BackgroundCommand(operator.first, *argv) as command:
        command.wait_for(SWITCH, 180)
        with after:
            if old != new:
                before.settle()
            command.succeed()
            if old == new:
                before.settle()
            after.settle()
    print(before.summary(), before.reasons(), after.summary(), after.reasons(), sep="\n")
    assert (before.failed, after.failed, after.missed()) == ([], [], 0)
    operator.vip = "" if new == operator.first.address else new
