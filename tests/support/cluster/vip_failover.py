"""Cut the power of the host that holds the virtual IP, under load, and measure the API outage."""

from __future__ import annotations

import time

from tests.lab.shell import LabError, until
from tests.support.cluster import checks
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe


def survive(operator: Operator) -> float:
    """Cut the holder's power, restore it, and return the API outage through the virtual IP in seconds."""
    holder = checks.one_holder(operator)
    host = next(host for host in operator.hosts if host.name == holder)
    with (
        Load(operator, name="holder-cut") as load,
        Probe(operator.vip) as probe,
        operator.steps.step(f"cut the power of {holder}, which holds {operator.vip}, under load"),
    ):
        until("writes and reads are answered", lambda: load.done > 40, 30)
        begin = time.monotonic()
        host.cut_power()
        probe.wait_answer(time.monotonic() + 2, 60)
        outage = probe.longest_gap(since=begin - 1)
    operator.steps.figure("API outage through the virtual IP", f"{outage:.2f} s")
    successor = checks.one_holder(operator)
    if successor == holder:
        raise LabError(f"{holder} is powered off but is still reported to hold {operator.vip}")
    with operator.steps.step(f"restore power to {holder}, until the cluster is healthy"):
        host.start()
        host.wait_boot()
        checks.cluster_works(operator)
    return outage
