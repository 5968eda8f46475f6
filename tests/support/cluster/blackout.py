"""Cut the power of all hosts at once, and check that the cluster recovers without intervention."""

import time
from datetime import UTC, datetime

from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

WITNESS = "written-before-the-blackout"


def survive(operator: Operator) -> None:
    """Cut all power right after an acknowledged write, and check that the cluster recovers with that write."""
    stamp = f"{time.time():.3f}"
    operator.kubectl("create", "configmap", WITNESS, f"--from-literal=stamp={stamp}")
    with operator.steps.step("cut the power of all hosts"):
        operator.lab.cut_power()
    with operator.steps.step("restore power, until every node is Ready"):
        start, powered_on = time.monotonic(), time.time()
        operator.lab.restore_power()
        operator.retry("the API answers", lambda: operator.kubectl("get", "--raw=/readyz").strip() == "ok", 180)
        operator.steps.figure("time from power-on to /readyz", f"{time.monotonic() - start:.1f} s")
        heartbeats(operator, powered_on)
        checks.nodes_ready(operator)
    with operator.steps.step("check the cluster after the power cut"):
        found = operator.get("configmap", WITNESS)["data"]["stamp"]
        if found != stamp:
            raise LabError(
                f"ConfigMap {WITNESS}, written before the power cut, contains {found!r} (expected {stamp!r})"
            )
        checks.cluster_works(operator)
        operator.kubectl("delete", "configmap", WITNESS)


def heartbeats(operator: Operator, since: float | None = None) -> None:
    """Wait until every kubelet has renewed its lease; a Ready condition from before a power cut proves nothing.

    Args:
        since: Earliest renewal that counts, in seconds since the epoch (default: now). Lab hosts share one clock.
    """
    mark = f"{datetime.fromtimestamp(since or time.time(), UTC):%Y-%m-%dT%H:%M:%S.%fZ}"

    def renewed() -> bool:
        leases = operator.get("leases", "--namespace=kube-node-lease")["items"]
        fresh = {lease["metadata"]["name"] for lease in leases if lease["spec"]["renewTime"] > mark}
        return fresh >= {host.name for host in operator.hosts}

    operator.retry("every kubelet renews its lease", renewed, 180)
