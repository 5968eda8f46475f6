"""make bench-bootstrap: time 3 control planes and 1 worker from prepared hosts until all nodes and pods are Ready.

Compares Kubefort (`kfctl init --config` with concurrent `kfctl join`) with kubeadm of the same version. Binaries and
images are preloaded for both. kubeadm's hosts are also prepared before the clock starts (runtime, sysctls, pod network,
routes); Kubefort's are not, because that is the agents' job. Each tool uses its default keys: RSA-2048 for kubeadm,
ECDSA P-256 for Kubefort.

`floor_s` is the time that Kubernetes itself takes to the same condition, with every file and image in place. On the
hosts that Kubefort has just bootstrapped, Kubefort and all pods are stopped, and the data of etcd and of the pods is
deleted. The clock starts with kubelet on all control planes. When the first API server is ready, kubectl creates the
objects that Kubefort had applied, and every kubelet starts or restarts, because it retries a rejected mirror pod only
after a minute. The floor has no enrollment, preflight check, certificate or DNS check. The goal for `floor_ratio` is
1.3. A floor above Kubefort's own time means that it has stalled, and is no result.

Environment:
    BENCH_ROUNDS: Number of rounds (default 1). The median is reported.
    BENCH_ONLY: Run only one side: "ours" (with the floor) or "peer".
"""

from __future__ import annotations

import datetime
import json
import os
import statistics
import sys
import time
from typing import Any

from kubefort_coordinator.core.clients.kubernetes.client import FIELD_MANAGER

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError, say, until
from tests.support.cluster.checks import condition
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.kubeadm.preload import for_kubeadm, preload

VERSION = CURRENT
NODES = 4
OBJECT_PREFIXES = ("pod ", "node ")
PODS = 4 * 3 + NODES + 2
"""Four static pods on each of three control planes, kube-proxy on each node, and two CoreDNS pods."""
KINDS = "clusterroles,clusterrolebindings,roles,rolebindings,serviceaccounts,configmaps,services,daemonsets,deployments"
SUPER_ADMIN = ("kubectl", "--kubeconfig=/etc/kubernetes/super-admin.conf")
WIPE = """
systemctl stop kubefort-agent kubefort-coordinator kubelet
ctr -n k8s.io tasks ls -q | xargs -r ctr -n k8s.io tasks rm --force || true  # containerd deletes some of them itself
ctr -n k8s.io containers ls -q | xargs -r ctr -n k8s.io containers rm
findmnt -rno TARGET | grep ^/var/lib/kubelet/pods/ | xargs -r umount
ip -all netns delete
rm -rf /var/lib/etcd/member /var/lib/kubelet/pods /var/lib/cni/* /var/log/pods/*
systemctl restart containerd
test -z "$(ctr -n k8s.io containers ls -q)"
sync
"""


def until_ready(first: Host) -> list[Any]:
    """Wait until every node and PODS kube-system pods are Ready, and return them. A CoreDNS pod may be moving."""
    found: list[Any] = []

    def ready() -> bool:
        try:
            output = first.run("kubectl", f"--kubeconfig={ADMIN}", "get", "nodes,pods", "-n=kube-system", "-o=json")
        except LabError:
            return False
        found[:] = (each for each in json.loads(output)["items"] if condition(each, "Ready"))
        nodes = len([each for each in found if each["kind"] == "Node"])
        return nodes == NODES and len(found) - nodes >= PODS

    until("every node and system pod is Ready", ready, 400, interval=0.5)
    return found


def ready_times(items: list[Any], begin: float) -> dict[str, float]:
    """Return when each node and pod became Ready, in seconds after `begin`. Kubernetes records whole seconds."""
    found = {}
    for item in items:
        ready = next(each for each in item["status"]["conditions"] if each["type"] == "Ready")
        moment = datetime.datetime.fromisoformat(ready["lastTransitionTime"].replace("Z", "+00:00")).timestamp()
        started = [each["state"]["running"]["startedAt"] for each in item["status"].get("containerStatuses", ())]
        begun = [datetime.datetime.fromisoformat(each.replace("Z", "+00:00")).timestamp() for each in started]
        title = f"{item['kind'].lower()} {item['metadata']['name']} Ready"
        found[title + (f" (started {max(begun) - begin:.0f} s)" if begun else "")] = moment - begin
    return dict(sorted(found.items(), key=lambda item: item[1]))


def measure_kubefort() -> tuple[float, dict[str, float]]:
    """Bootstrap with Kubefort. Return the total time, and the time of each phase and of the floor, in seconds."""
    with Lab("bench-ours") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 1, with_vip=False)
        operator.install()
        with operator.steps.step("preload binaries and images"):
            each(lambda host: preload(host, f"/opt/kubefort/bin/{VERSION}", VERSION), operator.hosts)
            operator.first.put(bundle.ensure(VERSION), f"/var/lib/kubefort/coordinator/bundles/{VERSION}")
        start, clock = time.monotonic(), time.time()
        operator.bootstrap()
        done = time.monotonic() - start
        ready = until_ready(operator.first)
        took = time.monotonic() - start
        phases = phase_durations(operator, clock)
        print(operator.steps.table(), file=sys.stderr)
        details = {**phases, "kfctl init returned": done, **ready_times(ready, clock)}
        return took, {**details, "floor": measure_floor(operator)}


def measure_floor(operator: Operator) -> float:
    """Start the bootstrapped hosts again without Kubefort and with an empty etcd. Return the seconds until Ready."""
    first = operator.first
    objects = json.dumps({"apiVersion": "v1", "kind": "List", "items": applied_objects(operator)}).encode()
    each(lambda host: host.run("sh", "-ec", WIPE, timeout=180), operator.hosts)
    start = time.monotonic()
    each(lambda host: host.run("systemctl", "start", "kubelet"), operator.control_planes)
    operator.retry("the first API server is ready", lambda: first.run(*SUPER_ADMIN, "get", "--raw=/readyz"), 400)
    each(lambda host: host.run("systemctl", "restart", "kubelet"), operator.hosts)
    first.run(*SUPER_ADMIN, "create", "--validate=false", "--filename=-", stdin=objects)
    until_ready(first)
    return time.monotonic() - start


def applied_objects(operator: Operator) -> list[Any]:
    """Return the objects that Kubefort has applied, without what the API server has recorded about them."""
    kept = ("name", "namespace", "labels", "annotations")
    return [
        {**item, "metadata": {key: value for key, value in item["metadata"].items() if key in kept}}
        for item in operator.get(KINDS, "--all-namespaces", "--show-managed-fields")["items"]
        if any(entry["manager"] == FIELD_MANAGER for entry in item["metadata"].get("managedFields", ()))
        or (item["kind"] == "ServiceAccount" and item["metadata"]["name"] in ("coredns", "kube-proxy"))  # no fields
    ]


def phase_durations(operator: Operator, begin: float) -> dict[str, float]:
    """Return the seconds until the operation started, and the duration of each phase."""
    operation = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))[0]
    phases = {"before the operation": operation["created"] - begin}
    for number, phase in enumerate(operation["phases"], 1):
        phases[f"{number} {phase['title']}"] = phase["ended"] - phase["started"]
    return phases


def measure_kubeadm() -> tuple[float, dict[str, float]]:
    """Bootstrap with kubeadm. Return the total time and the times of its milestones, in seconds."""
    with Lab("bench-kubeadm") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 1, with_vip=False)
        kubeadm = for_kubeadm(operator)
        start, clock = time.monotonic(), time.time()
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        done = time.monotonic() - start
        ready = until_ready(operator.first)
        took = time.monotonic() - start
        return took, {"kubeadm's commands returned": done, **ready_times(ready, clock)}


def main() -> int:
    rounds = int(os.environ.get("BENCH_ROUNDS", "1"))
    found: dict[str, list[float]] = {"ours": [], "peer": [], "floor": []}
    details: dict[str, dict[str, float]] = {}
    only = os.environ.get("BENCH_ONLY")
    for _ in range(rounds):
        for name, side in (("ours", measure_kubefort), ("peer", measure_kubeadm)):
            if only in (None, "", name):
                took, details[name] = side()
                found[name].append(took)
                say(f"{name}: {took:.1f} s")
                if name == "ours":
                    found["floor"].append(details[name].pop("floor"))
                    say(f"floor: {found['floor'][-1]:.1f} s")
    for name, phases in details.items():
        for title, seconds in phases.items():
            print(f"{name:5} {title:60} {seconds:6.1f} s")
    if only:
        return 0
    phases = {
        title: round(seconds, 1) for title, seconds in details["ours"].items() if not title.startswith(OBJECT_PREFIXES)
    }
    mine, theirs, floor = (statistics.median(found[name]) for name in ("ours", "peer", "floor"))
    print(
        json.dumps(
            {
                "bench": "bootstrap",
                "ours": round(mine, 1),
                "peer": round(theirs, 1),
                "ratio": round(mine / theirs, 2),
                "floor_s": round(floor, 1),
                "floor_ratio": round(mine / floor, 2),
                "unit": "s",
                "version": VERSION,
                "rounds": rounds,
                "phases": phases,
            }
        )
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
