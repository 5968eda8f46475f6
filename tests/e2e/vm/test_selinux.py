"""A bare trixie virtual machine with Debian's SELinux policy, as the worker of a control plane in a container."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, artifacts, bundle
from tests.support.cluster import checks, kernel
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(3600)

POD = f"daemonset/{kernel.NAME}"
VOLUMES = "/var/lib/local-path"
DENIAL = re.compile(r"denied +(\{.*?\}).* scontext=\w+:\w+:(\w+).* tcontext=\w+:\w+:(\w+).* tclass=(\w+)")


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    vm = lab.create("vm1", "trixie+selinux", vm=True)
    page = (REPOSITORY / "docs/tasks/install.md").read_text()
    vm.write("/root/kubernetes-local.cil", page.partition("```cil\n")[2].partition("```")[0])
    vm.run("semodule", "--install=/root/kubernetes-local.cil", timeout=300)
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0, with_vip=False)
    operator.workers.append(vm)
    operator.install()
    operator.init()
    kernel.deploy(operator, vm.name, plain=True)
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.fixture
def vm(operator: Operator) -> Iterator[Host]:
    """The virtual machine. Afterwards, print what the policy has denied so far."""
    (vm,) = operator.workers
    yield vm
    log = vm.run("journalctl", "--boot", "--output=cat", "_TRANSPORT=audit")
    denials = {f"denied {source} {target}:{kind} {what}" for what, source, target, kind in DENIAL.findall(log)}
    print("", *sorted(denials), sep="\n")


def check(operator: Operator, vm: Host, mode: str) -> None:
    timeout = 120 * vm.time_factor
    kernel.wait_for_service(operator, vm)
    kernel.check_dns(operator, POD, timeout)
    checks.nothing_to_change(operator, timeout)
    assert vm.run("getenforce").strip() == mode
    labels = [vm.run("ps", "-C", name, "-o", "label=") for name in ("containerd", "kubelet")]
    labels.append(operator.kubectl("exec", POD, "--", "cat", "/proc/1/attr/current"))
    assert [label.split(":")[2] for label in labels] == ["dockerd_t", "kubelet_t", "container_t"]


def test_a_permissive_host_joins_and_its_processes_get_their_domains(operator: Operator, vm: Host) -> None:
    """This mode shows all denials in one run. Enforcing mode stops at the first."""
    operator.join(vm)
    check(operator, vm, "Permissive")


def test_an_enforcing_host_joins_and_runs_a_confined_pod(operator: Operator, vm: Host) -> None:
    operator.force_reset(vm)
    vm.run("setenforce", "1")
    operator.join(vm)
    check(operator, vm, "Enforcing")


def host_path(directory: str) -> dict[str, object]:
    return {"hostPath": {"path": directory, "type": "DirectoryOrCreate"}}


def run_pod(operator: Operator, vm: Host, name: str, *, volume: dict[str, object], script: str, user: int) -> str:
    """Run a script in a pod without privileges that has a volume at /data, and return its output."""
    container = {
        "name": name,
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-ec", script],
        "securityContext": {"runAsUser": user},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {
        "nodeName": vm.name,
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "containers": [container],
        "volumes": [{"name": "data", **volume}],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    operator.kubectl("apply", "--validate=false", "-f", "-", stdin=json.dumps(pod).encode())

    def phase() -> str:
        return str(operator.get("pod", name)["status"]["phase"])

    operator.retry(f"the pod {name} ends", lambda: phase() in ("Succeeded", "Failed"), 120 * vm.time_factor, interval=3)
    output = operator.kubectl("logs", name, timeout=60 * vm.time_factor)
    assert phase() == "Succeeded", output
    return output


def test_a_confined_pod_writes_under_local_paths_directory_also_after_a_relabel(operator: Operator, vm: Host) -> None:
    assert vm.run("getenforce").strip() == "Enforcing"
    script = "umask 0; mkdir /data/pvc-1; echo first >/data/pvc-1/file; cat /proc/self/attr/current"
    assert ":container_t:" in run_pod(operator, vm, "writer", volume=host_path(VOLUMES), script=script, user=0)

    # Like a forced relabel during a boot, which ends before the agent starts.
    vm.run("systemctl", "stop", "kubefort-agent")
    vm.run("restorecon", "-RF", VOLUMES)
    assert ":var_lib_t:" in vm.run("stat", "--format=%C", VOLUMES)
    vm.run("systemctl", "start", "kubefort-agent")

    def is_labelled() -> bool:
        return ":container_file_t:" in vm.run("stat", "--format=%C", VOLUMES)

    operator.retry("the agent labels the directory again", is_labelled, 120 * vm.time_factor, interval=3)
    script = "mkdir /data/pvc-3; echo second >/data/pvc-3/file"
    run_pod(operator, vm, "later-writer", volume=host_path(VOLUMES), script=script, user=0)
    assert vm.read(f"{VOLUMES}/pvc-3/file").strip() == "second"


def test_confined_pods_use_a_claim_of_local_paths_kind_in_turn(operator: Operator, vm: Host) -> None:
    """Each pod has other SELinux categories. The lab has no image of the provisioner, so the test does its work."""
    assert vm.run("getenforce").strip() == "Enforcing"
    run_pod(operator, vm, "helper", volume=host_path(VOLUMES), script="mkdir -m 0777 /data/pvc-2", user=0)
    on_vm = {"key": "kubernetes.io/hostname", "operator": "In", "values": [vm.name]}
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    volume = {
        "capacity": {"storage": "1Mi"},
        "local": {"path": f"{VOLUMES}/pvc-2"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_vm]}]}},
    }
    claim = {"volumeName": "data", "resources": {"requests": {"storage": "1Mi"}}}
    for kind, spec in (("PersistentVolume", volume | common), ("PersistentVolumeClaim", claim | common)):
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "data"}, "spec": spec}
        operator.kubectl("apply", "--validate=false", "-f", "-", stdin=json.dumps(manifest).encode())
    claimed: dict[str, object] = {"persistentVolumeClaim": {"claimName": "data"}}
    for name in ("first", "second"):
        run_pod(operator, vm, name, volume=claimed, script=f"echo {name} >>/data/file", user=1000)
    assert vm.read(f"{VOLUMES}/pvc-2/file").split() == ["first", "second"]
