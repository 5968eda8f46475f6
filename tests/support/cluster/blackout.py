"""The power of all hosts is cut at once and comes back; nobody touches anything until the cluster is whole."""

from __future__ import annotations

import time
from datetime import datetime, timezone

from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

WITNESS = "written-before-the-blackout"


def survive(operator: Operator) -> None:
    """Cut the power of all hosts right after a write was acknowledged; the write and everything else is back."""
    stamp = f"{time.time():.3f}"
    operator.kubectl("create", "configmap", WITNESS, f"--from-literal=stamp={stamp}")
    with operator.steps.step("cut the power of all hosts"):
        operator.lab.cut_power()
    with operator.steps.step("power back to every node Ready"):
        start, back = time.monotonic(), time.time()
        operator.lab.restore_power()
        operator.retry("the API answers", lambda: operator.kubectl("get", "--raw=/readyz").strip() == "ok", 180)
        operator.steps.figure("power back to /readyz", f"{time.monotonic() - start:.1f} s")
        heartbeats(operator, back)
        checks.nodes_ready(operator)
    with operator.steps.step("check the cluster after the power cut"):
        found = operator.get("configmap", WITNESS)["data"]["stamp"]
        if found != stamp:
            raise LabError(f"ConfigMap {WITNESS}, acknowledged before the cut, says {found!r}, not {stamp!r}")
        checks.whole(operator)
        operator.kubectl("delete", "configmap", WITNESS)


def heartbeats(operator: Operator, since: float | None = None) -> None:
    """Every kubelet renews its node's lease: a node's Ready from before the cut proves nothing.

    since   seconds since 1970, by the clock that all hosts of a lab have in common; None: now
    """
    mark = f"{datetime.fromtimestamp(since or time.time(), timezone.utc):%Y-%m-%dT%H:%M:%S.%fZ}"

    def renewed() -> bool:
        leases = operator.get("leases", "--namespace=kube-node-lease")["items"]
        fresh = {lease["metadata"]["name"] for lease in leases if lease["spec"]["renewTime"] > mark}
        return fresh >= {host.name for host in operator.hosts}

    operator.retry("every kubelet renews its lease", renewed, 180)
