"""make bench-upgrade: v1.33.4 → v1.34.3 of 3 control planes and 2 workers under load, by kfctl, then by kubeadm.

The load: 20 writes and 10 reads a second, each a connection of its own, and 50 watches through the virtual IP, and a
Deployment with a PodDisruptionBudget. kubeadm's upgrade is done as its documents say, with a drain of each node, and
keepalived as these have it. Both find binaries and images of the new version on every host.
MODE: how our control plane runs (static-pod). STEP=patch: v1.34.0 → v1.34.3.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR, PREVIOUS_PATCH
from tests.support.cluster import checks, run_modes, web
from tests.support.cluster.load import Available, Load
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.preload import for_kubeadm, give

STEPS = {"minor": PREVIOUS_MINOR, "patch": PREVIOUS_PATCH}
SUITE, OLD, NEW = "trixie", STEPS[os.environ.get("STEP") or "minor"], CURRENT
IGNORED = "--ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration"
NEW_BINARIES = "/opt/new"
TIMEOUT = 600.0


@dataclass(frozen=True)
class Found:
    """took: seconds; fewest: pods of the Deployment that were available at any moment, of three."""

    took: float
    requests: int
    failed: int
    missed_events: int
    lost_writes: int
    fewest: int


@contextlib.contextmanager
def watched_lab() -> Iterator[Lab]:
    """Its hosts' logs are kept where something fails."""
    with Lab("bench-upgrade") as lab:
        try:
            yield lab
        except Exception:
            lab.logs(Path("build/logs") / lab.name)
            raise


def measure(operator: Operator, upgrade: Callable[[], None]) -> Found:
    """The upgrade under load, until every node has the new kubelet and kube-proxy."""
    web.deploy(operator)
    checks.system_pods_ready(operator)
    with Load(operator, watches=50) as load:
        with Available(load, web.NAME) as available, operator.steps.step(f"upgrade to {NEW} under load"):
            begin = time.monotonic()
            upgrade()
            operator.kubectl("rollout", "status", "--namespace=kube-system", "daemonset/kube-proxy", timeout=TIMEOUT)
            took = time.monotonic() - begin
        load.settle()
    print(f"{operator.steps.table()}\n{load.summary()}\n{load.reasons()}", file=sys.stderr)
    requests = load.done + len(load.failed)
    return Found(round(took, 1), requests, len(load.failed), load.missed(), len(load.lost()), available.fewest)


def is_new(operator: Operator, name: str) -> bool:
    """The node is Ready and its kubelet new."""
    node = operator.get("node", name)
    return checks.condition(node, "Ready") and node["status"]["nodeInfo"]["kubeletVersion"] == NEW


def ours(mode: str) -> Found:
    with watched_lab() as lab:
        operator = Operator.with_hosts(lab, SUITE, OLD, 3, 2)
        run_modes.build(operator, mode)
        with operator.steps.step("binaries and images to every host"):
            each(lambda host: give(host, f"/opt/kubefort/bin/{NEW}", NEW), operator.hosts)
            operator.add_bundle(bundle.ensure(NEW))
        found = measure(operator, lambda: print(operator.first.run("kfctl", "upgrade", "apply", NEW, timeout=3000)))
        assert all(is_new(operator, host.name) for host in operator.hosts)
        return found


def peer() -> Found:
    with watched_lab() as lab:
        operator = Operator.with_hosts(lab, SUITE, OLD, 3, 2)
        kubeadm = for_kubeadm(operator)
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        with operator.steps.step("binaries and images of the new version to every host"):
            each(lambda host: give(host, NEW_BINARIES, NEW), operator.hosts)
        return measure(operator, lambda: by_kubeadm(operator))


def by_kubeadm(operator: Operator) -> None:
    """kubernetes.io, "Upgrading kubeadm clusters". What fails because an API server restarts is typed again."""
    for host in operator.hosts:
        with operator.steps.step(f"  {host.name}"):
            replace(host, "kubeadm")
            words = ("apply", NEW, "--yes") if host == operator.first else ("node",)
            command = ("kubeadm", "upgrade", *words, IGNORED)
            operator.retry("kubeadm upgrade", lambda h=host, c=command: h.run(*c, timeout=TIMEOUT), TIMEOUT)
            drain = ("drain", host.name, "--ignore-daemonsets", "--delete-emptydir-data")
            operator.retry("kubectl drain", lambda d=drain: operator.kubectl(*d, timeout=TIMEOUT), TIMEOUT)
            replace(host, "kubelet", "kubectl")
            host.run("systemctl", "daemon-reload")
            host.run("systemctl", "restart", "kubelet")
            operator.retry("kubectl uncordon", lambda h=host: operator.kubectl("uncordon", h.name), TIMEOUT)
            operator.retry(f"{host.name} Ready with {NEW}", lambda h=host: is_new(operator, h.name), TIMEOUT)


def replace(host: Host, *programs: str) -> None:
    """What a new package does."""
    files = (f"{NEW_BINARIES}/{name}" for name in programs)
    host.run("cp", "--remove-destination", *files, "/usr/local/bin/")


def main() -> int:
    mode = os.environ.get("MODE") or run_modes.MODES[0]
    mine, theirs = ours(mode), peer()
    for name, found in (("kfctl", mine), ("kubeadm", theirs)):
        print(f"{name:8} {'  '.join(f'{title} {value}' for title, value in asdict(found).items())}")
    line = {
        "bench": "upgrade",
        "ours": mine.took,
        "peer": theirs.took,
        "ratio": round(mine.took / theirs.took, 2),
        "unit": "s",
        "failed_requests": mine.failed,
        "peer_failed_requests": theirs.failed,
    }
    print(json.dumps({**line, "from": OLD, "to": NEW, "mode": mode, "details": [asdict(mine), asdict(theirs)]}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
