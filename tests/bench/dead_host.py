"""make bench-dead-host: how long applications notice the loss of one host, compared with kubeadm and keepalived.

Each of 3 + 2 hosts in turn loses power, and stays off until no connection fails. cp1 holds the virtual IP and leads
everything. The kubeadm cluster has no LoadBalancer addresses, and its CoreDNS pods are spread by hand.
    gap_s: From the cut to the end of the last failed lookup or connection, for the worst host that leads nothing.
    leader_gap_s: The same for cp1.
    kfctl_gap_s: Until `kfctl status` answers on another control-plane host, at worst.
    wrongly_removed: How often Kubefort took a host's reachable pods out of their Services, in faults of other kinds.

Environment:
    BENCH_SECONDS: The duration of the overload with pod churn (default 120).
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys
from functools import partial

from tests.lab import Lab, each, say
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, dead_host, overload, services
from tests.support.cluster.dead_host import Loss
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.preload import for_kubeadm


def losses(operator: Operator, *, kubefort: bool) -> list[Loss]:
    found = []
    for host in reversed(operator.hosts):
        dead_host.lead_everything(operator, operator.first, kubefort=kubefort)
        found.append(dead_host.cut(operator, host, kubefort=kubefort))
        if kubefort or host != operator.first:
            dead_host.restore(operator, host, kubefort=kubefort)
    return found


def churn(operator: Operator) -> str:
    say(f"overload: {overload.overload(operator, [], float(os.environ.get('BENCH_SECONDS', '120')), calls=2)}")
    return ""


def measure_kubefort() -> tuple[list[Loss], dict[str, int]]:
    with Lab("bench-dead-host") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
        services.configure(operator, 10)
        operator.build()
        dead_host.deploy(operator)
        found, wrong = losses(operator, kubefort=True), {}
        faults = dict(dead_host.false_alarms(operator))
        faults["overload with pod churn"] = partial(churn, operator)
        for name, fault in faults.items():
            wrong[name] = dead_host.wrongly_removed(operator, fault)
            say(f"{name}: {wrong[name]} wrongly removed")
        return found, wrong


def measure_kubeadm() -> list[Loss]:
    with Lab("bench-dead-host") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
        kubeadm = for_kubeadm(operator)
        each(kubeadm.keep_network, operator.hosts)
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        checks.nodes_ready(operator)
        pod = operator.get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")["items"][0]
        operator.kubectl("delete", "pod", pod["metadata"]["name"], "--namespace=kube-system")
        dead_host.deploy(operator)
        each(lambda host: host.run("sync", timeout=120), operator.hosts)  # kubeadm does not fsync all of its files
        return losses(operator, kubefort=False)


def main() -> int:
    ours, wrong = measure_kubefort()
    rows = [
        {**dataclasses.asdict(own), "peer": {"leads": peer.leads, "gaps": peer.gaps}}
        for own, peer in zip(ours, measure_kubeadm(), strict=True)
    ]
    line = {
        "bench": "dead-host",
        "gap_s": max(loss.gap_s for loss in ours if not loss.leads),
        "leader_gap_s": max(loss.gap_s for loss in ours if loss.leads),
        "kfctl_gap_s": max(loss.kfctl_gap_s or 0.0 for loss in ours),
        "wrongly_removed": sum(wrong.values()),
    }
    print(json.dumps({**line, "faults": wrong, "rows": rows, "version": CURRENT}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
