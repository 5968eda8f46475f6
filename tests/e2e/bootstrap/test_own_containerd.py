"""A worker with its own containerd root, socket and second runtime keeps them through join, upgrade and reset."""

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_PATCH
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)

CONFIG, DROP_IN = "/etc/containerd/config.toml", "/etc/containerd/conf.d/second.toml"
ROOT, SOCKET, PASSWORD = "/var/data/containerd", "/run/own/containerd.sock", "EXAMPLE-NOT-A-SECRET"
RUNTIME = """\
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.second]
  runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.second.options]
  BinaryName = "/usr/local/bin/second"
"""
OWN = f"""\
# The owner's file.
version = 2
root = "{ROOT}"
[grpc]
  address = "{SOCKET}"
[plugins."io.containerd.grpc.v1.cri".registry.configs."registry.example.org".auth]
  username = "puller"
  password = "{PASSWORD}"
{RUNTIME}"""


def run_pod_with_each_runtime(operator: Operator, step: str) -> None:
    (worker,) = operator.workers
    container = {"name": "main", "image": bundle.TEST_IMAGE, "command": ["sleep", "3600"], "imagePullPolicy": "Never"}
    for name in ("runc", "second"):
        runtime = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}, "handler": name}
        spec = {"nodeName": worker.name, "runtimeClassName": name, "terminationGracePeriodSeconds": 1}
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name},
            "spec": spec | {"containers": [container]},
        }
        for each in (runtime, pod):
            operator.kubectl("apply", "-f", "-", stdin=json.dumps(each).encode())
    operator.kubectl("wait", "--for=condition=Ready", "pod/runc", "pod/second", "--timeout=120s", timeout=150)
    for name in ("runc", "second"):
        (status,) = operator.get("pod", name)["status"]["containerStatuses"]
        used_second = status["containerID"].removeprefix("containerd://") in worker.read("/run/second.log")
        assert used_second == (name == "second"), step
    assert worker.run("ls", f"{ROOT}/io.containerd.snapshotter.v1.overlayfs/snapshots").split(), step
    operator.kubectl("delete", "pod", "runc", "second")
    print(f"both runtimes work after {step}")


def test_own_settings_outlast_join_upgrade_and_reset(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_PATCH, 1, 1, with_vip=False)
    (worker,) = operator.workers
    worker.write("/usr/local/bin/second", '#!/bin/sh\necho "$@" >>/run/second.log\nexec runc "$@"\n')
    worker.write(CONFIG, OWN)
    worker.run("sh", "-ec", f"chmod 755 /usr/local/bin/second; chmod 640 {CONFIG}; systemctl restart containerd")
    operator.build()
    run_pod_with_each_runtime(operator, "the join")

    worker.write(DROP_IN, f"version = 2\n{RUNTIME}")
    operator.retry("the agent adds its keys to the drop-in", lambda: "sandbox_image" in worker.read(DROP_IN), 60)
    checks.nothing_to_change(operator)
    assert DROP_IN in operator.first.run_coded("kfctl", "doctor", check=False)[1]
    run_pod_with_each_runtime(operator, "adding a drop-in")
    worker.run("rm", "-r", "/etc/containerd/conf.d")
    operator.retry("the agent moves its keys back", lambda: "sandbox_image" in worker.read(CONFIG), 60)

    operator.add_bundle(bundle.ensure(CURRENT))
    operator.kfctl("upgrade", "apply", CURRENT, "--yes")
    run_pod_with_each_runtime(operator, "the upgrade")
    assert PASSWORD not in operator.first.run("kfctl", "events", "-o", "json")
    assert PASSWORD not in worker.run("journalctl", "--unit=kubefort-agent")

    operator.kfctl("node", "remove", worker.name, "--no-drain", "--yes")
    assert (worker.read(CONFIG), worker.run("stat", "--format=%a", CONFIG).strip()) == (OWN, "640")
    assert worker.run("ctr", "--address", SOCKET, "--namespace=k8s.io", "containers", "ls", "--quiet").split() == []
