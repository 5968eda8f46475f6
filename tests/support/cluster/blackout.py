"""Cut the power of all hosts at once, and check that the cluster recovers without intervention."""

import asyncio
import time
from datetime import UTC, datetime

from kubefort_coordinator.core.clients.etcd.client import EtcdClient

from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

WITNESS = "written-before-the-blackout"
SNAPSHOT_COUNT = 10_000
"""kubeadm's value of etcd's --snapshot-count."""
WRITERS = 100


def age_etcd(operator: Operator) -> None:
    """Write to etcd until each member has a Raft snapshot, as it has in a cluster that is an hour old.

    Before that, etcd 3.5 knows no peer at its start, so it neither compares its data nor waits for a hash.
    """
    first = operator.first
    names = ("ca.crt", "healthcheck-client.crt", "healthcheck-client.key")
    credentials = [first.read(f"/etc/kubernetes/pki/etcd/{name}").encode() for name in names]

    async def write() -> None:
        async with EtcdClient([f"https://{first.address}:2379"], *credentials, 60.0) as etcd:
            for _ in range(SNAPSHOT_COUNT // WRITERS):
                await asyncio.gather(*(etcd.put("/aged", b"") for _ in range(WRITERS)))

    def have_snapshots() -> bool:
        return all(host.run("sh", "-c", "ls /var/lib/etcd/member/snap/*.snap") for host in operator.control_planes)

    with operator.steps.step("write until etcd has a Raft snapshot"):
        asyncio.run(write())
        operator.retry("each member has a Raft snapshot", have_snapshots, 60)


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
