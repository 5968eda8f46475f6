"""make bench-upgrade: upgrade 3 control planes and 2 workers by one minor version, with kfctl and with kubeadm.

The load is 20 writes and 10 reads per second, each on a new connection, and 50 watches through the virtual IP. A
Deployment with a PodDisruptionBudget runs behind a Service. Its pods serve for 5 seconds after an eviction, as CoreDNS
does. On every node, a client in a DaemonSet's pod, which neither tool drains, sends 4 DNS lookups and 4 requests to the
Service per second. Each has one attempt of 5 seconds, as long as a resolver waits before it asks again.

The kubeadm upgrade follows its documentation, with keepalived and a drain of each node. In both cases the new binaries
and images are preloaded on every host.

The goal is no `failed_requests`: to the API, to DNS or to the Service. `ratio` has no goal. CPU seconds are those of
the whole machine, with the load.

Environment:
    MODE: Run mode of Kubefort's control plane (default static-pod).
    STEP: Set to "patch" to measure a patch upgrade instead.
    BENCH_ONLY: Run only one side: "ours" or "peer".
"""

import contextlib
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.bench import phases
from tests.lab import Host, Lab, bundle, each
from tests.support.cluster import checks, run_modes, services
from tests.support.cluster.dead_host import Clients
from tests.support.cluster.load import Available, Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.upgrade_versions import NEW, OLD, SUITE
from tests.support.kubeadm.preload import for_kubeadm, preload

IGNORED = "--ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration"
NEW_BINARIES = "/opt/new"
TIMEOUT = 600.0
PRE_STOP_S, CLIENT_TIMEOUT_S = 5, 5.0
CLIENT = ("sleep", "86399")
"""The command of the clients' pods. The Deployment's pods sleep for another time."""


@dataclass(frozen=True)
class Result:
    """The result of one upgrade. `took` is in seconds; `fewest` is the minimum of available pods, out of three.

    `requests` and `failed` are counts by target: "api", "dns" and "cluster-ip".
    """

    took: float
    cpu_s: float
    requests: dict[str, int]
    failed: dict[str, int]
    missed_events: int
    lost_writes: int
    fewest: int


@contextlib.contextmanager
def watched_lab() -> Iterator[Lab]:
    """Provide a lab, and save its hosts' logs if an exception occurs."""
    with Lab("bench-upgrade") as lab:
        try:
            yield lab
        except Exception:
            lab.logs(Path("build/logs") / lab.name)
            raise


def deploy(operator: Operator) -> None:
    """Run the Deployment behind its Service, and a pod on each node that lends its network to a client."""
    labels = {"app": "client"}
    container = {"name": "client", "image": bundle.TEST_IMAGE, "imagePullPolicy": "Never", "command": CLIENT}
    pod = {"tolerations": [{"operator": "Exists"}], "containers": [container]}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    services.apply(
        operator,
        services.deployment(replicas=3, pre_stop_s=PRE_STOP_S),
        services.budget(2),
        services.service(type="ClusterIP"),
        {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "client"}, "spec": spec},
    )
    for workload in (f"deployment/{services.NAME}", "daemonset/client"):
        operator.kubectl("rollout", "status", workload, "--timeout=180s", timeout=200)
    checks.system_pods_ready(operator)


def measure(operator: Operator, upgrade: Callable[[], None]) -> tuple[Result, phases.CpuLog]:
    """Time the upgrade under load, until every node runs the new kubelet and kube-proxy."""
    deploy(operator)
    process = f"^{' '.join(CLIENT)}$"
    with contextlib.ExitStack() as stack:
        clients = {
            host.name: stack.enter_context(Clients(operator, host, process, CLIENT_TIMEOUT_S, api=False))
            for host in operator.hosts
        }
        load = stack.enter_context(Load(operator, watches=50))
        with (
            Available(load, services.NAME) as available,
            operator.steps.step(f"upgrade to {NEW} under load"),
            phases.CpuLog() as cpu,
        ):
            begin = time.monotonic()
            upgrade()
            operator.kubectl("rollout", "status", "--namespace=kube-system", "daemonset/kube-proxy", timeout=TIMEOUT)
        end = time.monotonic()
        load.settle()
        for client in clients.values():  # the last attempts time out, and a client that has died is noticed
            client.wait_clean(end, CLIENT_TIMEOUT_S)
    print(f"{operator.steps.table()}\n{load.summary()}\n{load.reasons()}", file=sys.stderr)
    requests, failed = Counter(api=load.done + len(load.failed)), Counter(api=len(load.failed))
    for name, client in clients.items():
        for target, attempts in client.attempts(begin).items():
            moments = [start + time.time() - time.monotonic() for start, ok in attempts if not ok]
            requests[target] += len(attempts)
            failed[target] += len(moments)
            for second, count in Counter(time.strftime("%H:%M:%S", time.localtime(at)) for at in moments).items():
                print(f"{count:4} {second} {target} from {name}", file=sys.stderr)
    return Result(*cpu.total, dict(requests), dict(failed), load.missed(), len(load.lost()), available.fewest), cpu


def is_new(operator: Operator, name: str) -> bool:
    """Return whether the node is Ready and runs the new kubelet."""
    node = operator.get("node", name)
    return checks.condition(node, "Ready") and node["status"]["nodeInfo"]["kubeletVersion"] == NEW


def ours(mode: str) -> Result:
    with watched_lab() as lab:
        operator = Operator.with_hosts(lab, SUITE, OLD, 3, 2)
        run_modes.build(operator, mode)
        with operator.steps.step("preload binaries and images"):
            each(lambda host: preload(host, f"/opt/kubefort/bin/{NEW}", NEW), operator.hosts)
            operator.add_bundle(bundle.ensure(NEW))
        command = ("kfctl", "upgrade", "apply", NEW, "--yes")
        found, cpu = measure(operator, lambda: print(operator.first.run(*command, timeout=3000)))
        assert all(is_new(operator, host.name) for host in operator.hosts)
        print(phases.table(cpu.of_phases(phases.newest(operator, "upgrade"))), file=sys.stderr)
        return found


def peer() -> Result:
    with watched_lab() as lab:
        operator = Operator.with_hosts(lab, SUITE, OLD, 3, 2)
        kubeadm = for_kubeadm(operator)
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        with operator.steps.step("preload the new binaries and images"):
            each(lambda host: preload(host, NEW_BINARIES, NEW), operator.hosts)
        return measure(operator, lambda: by_kubeadm(operator))[0]


def by_kubeadm(operator: Operator) -> None:
    """Follow "Upgrading kubeadm clusters" on kubernetes.io, retrying commands that an API server restart breaks."""
    for host in operator.hosts:
        with operator.steps.step(f"  {host.name}"):
            replace(host, "kubeadm")
            arguments = ("apply", NEW, "--yes") if host == operator.first else ("node",)
            command = ("kubeadm", "upgrade", *arguments, IGNORED)
            operator.retry("kubeadm upgrade", lambda h=host, c=command: h.run(*c, timeout=TIMEOUT), TIMEOUT)
            drain = ("drain", host.name, "--ignore-daemonsets", "--delete-emptydir-data")
            operator.retry("kubectl drain", lambda d=drain: operator.kubectl(*d, timeout=TIMEOUT), TIMEOUT)
            replace(host, "kubelet", "kubectl")
            host.run("systemctl", "daemon-reload")
            host.run("systemctl", "restart", "kubelet")
            operator.retry("kubectl uncordon", lambda h=host: operator.kubectl("uncordon", h.name), TIMEOUT)
            operator.retry(f"{host.name} Ready with {NEW}", lambda h=host: is_new(operator, h.name), TIMEOUT)


def replace(host: Host, *binaries: str) -> None:
    """Replace binaries with the new version, as a package upgrade would."""
    files = (f"{NEW_BINARIES}/{name}" for name in binaries)
    host.run("cp", "--remove-destination", *files, "/usr/local/bin/")


def main() -> int:
    mode = os.environ.get("MODE") or run_modes.MODES[0]
    found: dict[str, Result] = {}
    line: dict[str, object] = {"bench": "upgrade", "unit": "s", "from": OLD, "to": NEW, "mode": mode}
    for side in phases.sides():  # each is printed at once, in case the next one fails
        result = found[side] = ours(mode) if side == "ours" else peer()
        print(f"{side} {'  '.join(f'{title} {value}' for title, value in asdict(result).items())}", flush=True)
        line[side] = result.took
        line["failed_requests" if side == "ours" else "peer_failed_requests"] = sum(result.failed.values())
    if len(found) == 2:
        line["ratio"] = round(found["ours"].took / found["peer"].took, 2)
    print(json.dumps({**line, "details": {side: asdict(result) for side, result in found.items()}}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
