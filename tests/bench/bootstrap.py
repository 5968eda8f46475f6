"""make bench-bootstrap: time 3 control planes and 1 worker from prepared hosts until all nodes and pods are Ready.

Compares Kubefort (`kfctl init --config` with concurrent `kfctl join`) with kubeadm of the same version. Binaries and
images are preloaded for both. kubeadm's hosts are also prepared before the clock starts (runtime, sysctls, pod network,
routes); Kubefort's are not, because that is the agents' job. Each tool uses its default keys: RSA-2048 for kubeadm,
ECDSA P-256 for Kubefort. `ratio` compares the two, and has no goal.

`floor_s` is the time that Kubernetes itself takes to the same condition, with every file and image in place. On the
hosts that Kubefort has just bootstrapped, Kubefort and all pods are stopped, and the data of etcd and of the pods is
deleted. The clock starts with kubelet on all control planes. When the first API server is ready, kubectl creates the
objects that Kubefort had applied, and every kubelet starts or restarts, because it retries a rejected mirror pod only
after a minute. The floor has no enrollment, preflight check, certificate or DNS check. A floor above Kubefort's own
time means that it has stalled, and is no result.

`kfctl init` ends with the connectivity check, which takes `probe_s`. `ours` and `ratio` include it. `floor_ratio` does
not, except for the part during which a node or a pod was not yet Ready. Its goal is 1.3.

`phases` has the seconds and the CPU seconds of each phase in the last round. CPU seconds are those of the whole
machine, so nothing else may run on it.

Environment:
    BENCH_ROUNDS: Number of rounds (default 1). The median is reported.
    BENCH_ONLY: Run only one side: "ours" (with the floor) or "peer".
"""

import datetime
import json
import os
import statistics
import sys
import time
from typing import Any

from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort_coordinator.core.clients.kubernetes.client import FIELD_MANAGER
from kubefort_coordinator.lifecycle.health.phases import WaitForPods

from tests.bench import phases
from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError, say, until
from tests.support.cluster.checks import condition
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.kubeadm.preload import for_kubeadm, preload

VERSION = CURRENT
NODES = 4
PODS = 4 * 3 + NODES + 2
"""Four static pods on each of three control planes, kube-proxy on each node, and two CoreDNS pods."""
KINDS = "clusterroles,clusterrolebindings,roles,rolebindings,serviceaccounts,configmaps,services,daemonsets,deployments"
SUPER_ADMIN = ("kubectl", "--kubeconfig=/etc/kubernetes/super-admin.conf")
STOP = "systemctl stop kubefort-agent; systemctl stop kubefort-coordinator"
WIPE = """
systemctl stop kubelet
ctr -n k8s.io tasks ls -q | xargs -r ctr -n k8s.io tasks rm --force || true  # containerd deletes some of them itself
ctr -n k8s.io containers ls -q | xargs -r ctr -n k8s.io containers rm
findmnt -rno TARGET | grep ^/var/lib/kubelet/pods/ | xargs -r umount
ip -all netns delete
rm -rf /var/lib/etcd/member /var/lib/kubelet/pods /var/lib/cni/* /var/log/pods/*
# Kubefort keeps an etcd without data from founding a cluster, and kubelet from starting one that would.
find /etc/kubernetes/manifests -name etcd.yaml | xargs -r sed -i s/cluster-state=existing/cluster-state=new/
sed -i /wait-for-disks/d /etc/systemd/system/kubelet.service
systemctl daemon-reload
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


def measure_kubefort() -> tuple[dict[str, float], dict[str, phases.Cost]]:
    """Bootstrap with Kubefort, and measure the floor. Return the figures, and the cost of each phase."""
    with Lab("bench-ours") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 1, with_vip=False)
        operator.install()
        with operator.steps.step("preload binaries and images"):
            each(lambda host: preload(host, f"/opt/kubefort/bin/{VERSION}", VERSION), operator.hosts)
            operator.first.put(bundle.ensure(VERSION), f"/var/lib/kubefort/coordinator/bundles/{VERSION}")
            operator.first.run("sync", timeout=120)
        with phases.CpuLog() as cpu:
            clock = time.time()
            operator.bootstrap()
            ready = until_ready(operator.first)
        operation, times = phases.newest(operator, "bootstrap"), ready_times(ready, clock)
        costs = cpu.of_phases(operation)
        print(phases.table(costs), file=sys.stderr)
        print_times(times)
        (probe,) = (each for each in operation["phases"] if each["name"] == WaitForPods.name)
        probed = cpu.cost(probe["started"], probe["ended"])
        figures = {
            "ours": cpu.total.s,
            "cpu_s": cpu.total.cpu_s,
            "probe_s": probed.s,
            "probe_cpu_s": probed.cpu_s,
            "without_probe_s": max(cpu.total.s - probed.s, sorted(times.values())[NODES + PODS - 1]),
        }
        say(str(figures))  # each figure is printed at once, in case the next measurement fails
        floor = measure_floor(operator)
        say(f"floor: {floor}")
        return figures | {"floor_s": floor.s, "floor_cpu_s": floor.cpu_s}, costs


def print_times(times: dict[str, float]) -> None:
    print("\n".join(f"{title:70} {seconds:6.1f} s" for title, seconds in times.items()), file=sys.stderr)


def measure_floor(operator: Operator) -> phases.Cost:
    """Start the bootstrapped hosts again without Kubefort and with an empty etcd. Return the cost until Ready."""
    first = operator.first
    objects = json.dumps({"apiVersion": "v1", "kind": "List", "items": applied_objects(operator)}).encode()
    each(lambda host: host.run("sh", "-ec", STOP, timeout=180), operator.hosts)
    each(lambda host: host.run("sh", "-ec", WIPE, timeout=180), operator.hosts)
    with phases.CpuLog() as cpu:
        each(lambda host: host.run("systemctl", "start", "kubelet"), operator.control_planes)
        operator.retry("the first API server is ready", lambda: first.run(*SUPER_ADMIN, "get", "--raw=/readyz"), 400)
        each(lambda host: host.run("systemctl", "restart", "kubelet"), operator.hosts)
        first.run(*SUPER_ADMIN, "create", "--validate=false", "--filename=-", stdin=objects)
        until_ready(first)
    return cpu.total


def applied_objects(operator: Operator) -> list[Any]:
    """Return the objects that Kubefort has applied, without what the API server has recorded about them."""
    kept = ("name", "namespace", "labels", "annotations")
    return [
        {**item, "metadata": {key: value for key, value in item["metadata"].items() if key in kept}}
        for item in operator.get(KINDS, "--all-namespaces", "--show-managed-fields")["items"]
        if item["metadata"].get("namespace") != NAMESPACE
        if any(entry["manager"] == FIELD_MANAGER for entry in item["metadata"].get("managedFields", ()))
        or (item["kind"] == "ServiceAccount" and item["metadata"]["name"] in ("coredns", "kube-proxy"))  # no fields
    ]


def measure_kubeadm() -> dict[str, float]:
    """Bootstrap with kubeadm, and return the figures."""
    with Lab("bench-kubeadm") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 1, with_vip=False)
        kubeadm = for_kubeadm(operator)
        with phases.CpuLog() as cpu:
            clock = time.time()
            with operator.steps.step("kubeadm init and joins"):
                kubeadm.build()
            done = time.time() - clock
            ready = until_ready(operator.first)
        print_times({"kubeadm's commands returned": done, **ready_times(ready, clock)})
        return {"peer": cpu.total.s, "peer_cpu_s": cpu.total.cpu_s}


def main() -> int:
    rounds: list[dict[str, float]] = []
    costs: dict[str, phases.Cost] = {}
    for _ in range(int(os.environ.get("BENCH_ROUNDS", "1"))):
        figures, costs = measure_kubefort() if "ours" in phases.sides() else ({}, {})
        rounds.append(figures | (measure_kubeadm() if "peer" in phases.sides() else {}))
        say(", ".join(f"{name} {value:.1f}" for name, value in rounds[-1].items()))
    line = {name: round(statistics.median(each[name] for each in rounds), 1) for name in rounds[0]}
    if "ours" in line:
        line["floor_ratio"] = round(line["without_probe_s"] / line["floor_s"], 2)
    if "ours" in line and "peer" in line:
        line["ratio"] = round(line["ours"] / line["peer"], 2)
    about = {"unit": "s", "version": VERSION, "rounds": len(rounds)}
    by_phase = {title: each._asdict() for title, each in costs.items()}
    print(json.dumps({"bench": "bootstrap", **line, **about, "phases": by_phase}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
