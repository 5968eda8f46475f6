"""A sample workload whose availability is monitored: a Deployment with a PodDisruptionBudget."""

import contextlib
import json
import os
import time
from collections.abc import Iterator

from tests.lab import bundle
from tests.support.cluster.load import Available, Load
from tests.support.cluster.operator import Operator

NAME = "web"


def deploy(operator: Operator) -> None:
    """Deploy the workload and wait until its pods are available."""
    operator.kubectl("apply", "-f", "-", stdin=manifest(), timeout=60)
    operator.kubectl("rollout", "status", f"deployment/{NAME}", "--timeout=180s", timeout=200)


@contextlib.contextmanager
def no_downtime(operator: Operator, what: str, *, writes: float = 20.0, watches: int = 10) -> Iterator[None]:
    """Assert that no request fails, no watch event is missed and the PodDisruptionBudget holds during the block.

    `writes` is per second, and there are half as many reads.
    """
    os.sync()  # all hosts share the machine's disk, which may still be writing the files that the test has copied
    with Load(operator, writes=writes, reads=writes / 2, watches=watches, name=f"load-{time.time():.0f}") as load:
        with Available(load, NAME) as available, operator.steps.step(f"{what} under load"):
            yield
        load.settle()
        print(f"{what}: {load.summary()}\n{load.reasons()}")
        assert (load.failed, load.missed()) == ([], 0), f"{load.reasons()}\n{_vip_log(operator)}"
        assert load.done > 0
        assert 2 <= available.fewest <= 3


def _vip_log(operator: Operator) -> str:
    """Return what the virtual IP did. A move that broke connections shows only there, and CI keeps no files."""
    command = ("journalctl", "--unit=kubefort-vip", "--lines=12", "--output=short-precise", "--quiet")
    return "\n".join(sorted(line for host in operator.control_planes for line in host.run(*command).splitlines()))


def manifest() -> bytes:
    """Return a Deployment of three pods that can run on any node, two of which must always be available."""
    labels = {"app": NAME}
    container = {
        "name": NAME,
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": [
            "/bin/sh",
            "-c",
            "mkdir -p /tmp/www && echo here > /tmp/www/index.html && exec httpd -f -p 8081 -h /tmp/www",
        ],
        "readinessProbe": {"httpGet": {"path": "/", "port": 8081}, "periodSeconds": 1},
    }
    spread = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": labels},
    }
    pod = {
        "terminationGracePeriodSeconds": 1,
        # Do not tolerate every taint: a cordoned node has one too, so evicted pods would keep returning to it.
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
        "topologySpreadConstraints": [spread],
        "containers": [container],
    }
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": NAME, "namespace": "default"},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    budget = {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": NAME, "namespace": "default"},
        "spec": {"minAvailable": 2, "selector": {"matchLabels": labels}},
    }
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": [deployment, budget]}).encode()
