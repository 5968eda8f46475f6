"""make bench-dead-host: how long applications notice the loss of one host, compared with kubeadm and keepalived.

Each of 3 + 2 hosts in turn loses power, and stays off until no connection fails. cp1 holds the virtual IP and leads
everything. The kubeadm cluster has no LoadBalancer addresses, and its CoreDNS pods are spread by hand.
cp3 and cp1 lose power in every round, and the others only in the first. A gap is the median of a host's rounds.
    gap_s: From the cut to the end of the last failed lookup or connection, for the worst host that leads nothing.
    leader_gap_s: The same for cp1.
    api_gap_s: The same for the `kubernetes` Service and the worst host; follower_api_gap_s leaves out cp1.
    kfctl_gap_s: Until `kfctl status` answers on another control-plane host, at worst.
    wrongly_removed: How often Kubefort took reachable pods or API servers out of a Service, in faults of other kinds.
    api_back_s: From the return of cp3's link, after 4 or 8 s, until its API server is in its Service, at worst.
    pod_back_s: The same for its pod.

Environment:
    BENCH_ROUNDS: Number of rounds (default 3).
    BENCH_SECONDS: The duration of the overload with pod churn (default 120).
"""

import dataclasses
import json
import os
import sys
from functools import partial
from typing import NamedTuple

from tests.lab import Lab, each, say
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, dead_host, overload, services
from tests.support.cluster.dead_host import Loss
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.preload import for_kubeadm

LINK_DOWN_S = (4, 8)


class Measured(NamedTuple):
    """`wrongly_removed` is by the name of the fault, and `back_s` by the seconds for which the link was down."""

    losses: list[Loss]
    wrongly_removed: dict[str, int]
    back_s: dict[int, dict[str, float]]


def losses(operator: Operator, *, kubefort: bool) -> list[Loss]:
    victims = list(reversed(operator.hosts))
    for _ in range(int(os.environ.get("BENCH_ROUNDS", "3")) - 1):
        victims += [operator.control_planes[-1], operator.first]
    results = []
    for number, host in enumerate(victims, 1):
        dead_host.lead_everything(operator, operator.first, kubefort=kubefort)
        results.append(dead_host.cut(operator, host, kubefort=kubefort))
        is_cluster_still_needed = kubefort or number < len(victims)
        if is_cluster_still_needed:
            dead_host.restore(operator, host, kubefort=kubefort)
    return results


def returning_links(operator: Operator) -> dict[int, dict[str, float]]:
    back_s = {}
    for down_s in LINK_DOWN_S:
        dead_host.lead_everything(operator, operator.first)
        back_s[down_s] = dead_host.seconds_until_back(operator, operator.control_planes[-1], down_s)
        say(f"a link that is down for {down_s} s: back after {back_s[down_s]} s")
    return back_s


def churn(operator: Operator) -> str:
    say(f"overload: {overload.overload(operator, [], float(os.environ.get('BENCH_SECONDS', '120')), calls=2)}")
    return ""


def measure_kubefort() -> Measured:
    with Lab("bench-dead-host") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
        services.configure(operator, 10)
        operator.build()
        dead_host.deploy(operator)
        results = losses(operator, kubefort=True)
        back_s = returning_links(operator)
        wrong = {}
        faults = dict(dead_host.false_alarms(operator))
        faults["overload with pod churn"] = partial(churn, operator)
        for name, fault in faults.items():
            wrong[name] = dead_host.wrongly_removed(operator, fault)
            say(f"{name}: {wrong[name]} wrongly removed")
        return Measured(results, wrong, back_s)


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
    ours = measure_kubefort()
    rows = [
        {**dataclasses.asdict(own), "peer": {"leads": peer.leads, "gaps": peer.gaps}}
        for own, peer in zip(ours.losses, measure_kubeadm(), strict=True)
    ]
    line = {
        "bench": "dead-host",
        **dead_host.summary(ours.losses),
        "kfctl_gap_s": max(loss.kfctl_gap_s or 0.0 for loss in ours.losses),
        "wrongly_removed": sum(ours.wrongly_removed.values()),
        "api_back_s": max(back_s["api_server"] for back_s in ours.back_s.values()),
        "pod_back_s": max(back_s["pod"] for back_s in ours.back_s.values()),
    }
    details = {"faults": ours.wrongly_removed, "links": ours.back_s, "rows": rows, "version": CURRENT}
    print(json.dumps(line | details))
    return 0


if __name__ == "__main__":
    sys.exit(main())
