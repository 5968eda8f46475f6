"""Empty, truncate and zero every kind of file on a real node. Each ends healed, or with a finding whose fix works.

The files come from a walk of the node's directories. To save time, each boot follows damage to a whole group of them.
To find the kind that makes a group fail, set KINDS to a regular expression for the paths to damage.
"""

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.lab import Lab, LabError
from tests.lab.artifacts import CURRENT
from tests.lab.disk import Disk
from tests.lab.shell import run
from tests.support.cluster import checks, services
from tests.support.cluster.operator import BUNDLE, JOIN, Operator
from tests.support.cluster.restores import BACKUP, SECRET
from tests.support.damage import DAMAGES, empty
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(900)

WALKED = (
    *("etc/kubernetes", "etc/cni", "etc/kubefort", "opt/kubefort", "var/lib/kubefort", "var/lib/kubefort-vip"),
    *("var/lib/kubelet", "var/lib/cni", "var/lib/containerd", "var/lib/docker"),
)
GROUPS = {
    # The first match counts. A file and the copy that restores it are in different groups.
    "volumes": r"/volumes/kubernetes.io~empty-dir/",
    "moved aside": r"/kubefort-damaged/|\.damaged\b",
    "operator": r"^/etc/kubefort/kfctl.json",
    "copies": r"^/var/lib/kubefort/(coordinator|secrets|artifacts|snapshots)/|\.copy$",
    "databases": r"^/var/lib/(containerd|docker)/.*\.db$",
    "runtimes": r"^/var/lib/(containerd|docker)/",
    "node": r"",
}
KEYS = "/etc/kubernetes/pki/*ca.key /etc/kubernetes/pki/etcd/ca.key /etc/kubernetes/pki/sa.key"
VOLUME = "/var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/data/row"
LEASES = "/var/lib/cni/networks/kubefort"
HEAL_S = 240.0
CHECK_POD_S = 20.0
"""The pod that `kfctl doctor` starts keeps its address for a moment after its deletion."""


@dataclass
class Node:
    """A cluster of one host, with the digests of its precious files and an intact copy of its disk."""

    operator: Operator
    precious: str = ""
    is_broken: bool = False

    @property
    def disk(self) -> Disk:
        disk = self.operator.first.disk
        assert isinstance(disk, Disk)
        return disk

    @property
    def intact(self) -> Path:
        return self.disk.file.with_suffix(".intact")

    def cut_power(self) -> None:
        """Cut the power, and mount the disk on the machine."""
        self.operator.lab.cut_power()
        if not self.intact.exists():
            run("cp", "--sparse=always", self.disk.file, self.intact, timeout=300)
        self.disk.attach()

    def sh(self, script: str) -> str:
        return self.operator.first.run("sh", "-ec", script, env=SECRET, timeout=180)

    def digests(self) -> str:
        return self.sh(f"sha256sum {KEYS} {VOLUME}")

    def walk(self, root: Path, group: str) -> list[Path]:
        """Return the files and links of a group below `root`, where the host's directories are."""
        found = []
        for parent, directories, names in (each for top in WALKED for each in os.walk(root / top)):
            for path in (Path(parent, name) for name in (*directories, *names)):
                name = f"/{path.relative_to(root)}"
                first = next(each for each, pattern in GROUPS.items() if re.search(pattern, name))
                if first == group and (path.is_symlink() or path.is_file()):
                    found += [path] if re.search(os.environ.get("KINDS", ""), name) else []
        return found

    def findings(self) -> list[Any]:
        output = self.sh("kfctl doctor -o json 2>/dev/null || true")
        return [each for each in json.loads(output) if each.get("severity", "error") == "error"]

    def run_fix(self, finding: Any) -> None:
        """Run the commands of a finding as an operator would."""
        print(f"fixing: {finding['message'][:2000]}")
        for line in commands(finding, "run", "by-hand")[0].split(" && "):
            command = line.replace("BACKUP", BACKUP).replace("DIR", BUNDLE)
            print(f"  $ {command}")
            if command.startswith("kfctl restore"):  # it fails while etcd is still starting, and then continues
                self.operator.retry("the restore", partial(self.sh, f"{command} --yes"), 400)
            elif command.startswith("kfctl node readmit"):
                self.sh(next(JOIN.finditer(self.sh(command)))[0])
            else:
                self.sh(command)

    def problems(self, since: float) -> list[str]:
        """Return the pods that have not become ready since the Unix time `since`, and the leaked addresses."""
        mark = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(since))
        pods, found = self.operator.get("pods", "--all-namespaces")["items"], []
        for pod in pods:
            states = [each["state"] for each in pod["status"].get("containerStatuses", [{"state": {}}])]
            started = all(each.get("running", {}).get("startedAt", "") >= mark for each in states)
            found += [] if started and checks.condition(pod, "Ready") else [f"{pod['metadata']['name']}: {states}"]
        used = {pod["status"].get("podIP") for pod in pods if not pod["spec"].get("hostNetwork")}
        leased = {name for name in self.sh(f"ls {LEASES}").split() if name[0].isdigit()}
        return [*found, *(f"{address} is leased or used, not both" for address in leased ^ used)]

    def lasting_problems(self, since: float) -> list[str]:
        end = time.monotonic() + CHECK_POD_S
        while (found := self.problems(since)) and time.monotonic() < end:
            time.sleep(1)
        return found

    def recover(self, since: float = 0.0) -> list[str]:
        """Wait until everything works, and return the messages of the findings whose fixes that took."""
        fixed: list[str] = []
        began, left = time.monotonic(), list[Any]()
        while time.monotonic() - began < HEAL_S:
            left = self.findings()
            patient = time.monotonic() - began < HEAL_S / 2
            due = [
                each
                for each in left
                if each["reason"] == "FileDamaged"
                or (not patient and each["reason"] == "ComponentUnhealthy" and commands(each, "run"))
            ]
            if due and len(fixed) < 3:
                self.run_fix(due[0])
                fixed.append(due[0]["message"])
                began = time.monotonic()  # a restore takes minutes
                continue
            try:
                left = left or self.lasting_problems(since)
            except (LabError, ValueError) as error:  # an empty kubectl prints nothing
                left = [*left, str(error)]
            if not left:
                assert self.digests() == self.precious
                self.is_broken = False
                return fixed
            time.sleep(2)
        print(self.sh("journalctl -b -u kubefort-agent -n 60 -o cat | cut -c1-400"))
        raise AssertionError(f"after {HEAL_S:.0f} s and {len(fixed)} fixes: {json.dumps(left, indent=1)}")

    def boot(self) -> list[str]:
        since = time.time()
        self.operator.lab.restore_power(wait=True)
        return self.recover(since)

    def moved_aside(self, home: str) -> list[str]:
        return self.sh(f"find {home}/kubefort-damaged -type f -printf '%f\\n' 2>/dev/null || true").split()


@pytest.fixture(scope="module")
def built(lab: Lab) -> Node:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0)
    operator.settings = {"components": {"kube-scheduler": {"runMode": "docker"}}, "controlPlaneWorkloads": True}
    operator.build_from_file()
    deployment = services.deployment()
    pod = deployment["spec"]["template"]["spec"]
    pod["volumes"] = [{"name": "data", "emptyDir": {}}]
    pod["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    services.apply(operator, deployment)
    operator.kubectl("rollout", "status", f"deployment/{services.NAME}", timeout=180)
    operator.kubectl("exec", f"deployment/{services.NAME}", "--", "sh", "-c", "echo committed >/data/row")
    node = Node(operator)
    node.precious = node.digests()
    node.sh("sync")
    return node


@pytest.fixture
def node(built: Node) -> Node:
    """Provide a node that works, even if the previous test has failed."""
    if built.is_broken and built.intact.exists():
        built.operator.lab.cut_power()
        run("cp", "--sparse=always", built.intact, built.disk.file, timeout=300)
        built.boot()
    built.is_broken = True
    return built


def test_pods_that_start_just_before_a_cut_leak_no_address(node: Node) -> None:
    services.apply(node.operator, services.deployment("young", replicas=3))
    due = time.monotonic() + 8
    node.operator.kubectl("rollout", "status", "deployment/young", timeout=120)
    time.sleep(max(0, due - time.monotonic()))
    node.cut_power()
    lost = [path.name for path in (node.disk.mount / LEASES[1:]).glob("10.*") if not path.stat().st_size]
    assert lost, "the cut has emptied no lease"
    assert node.boot() == []
    assert {*lost} <= {*node.moved_aside("/var/lib/cni")}
    node.operator.kubectl("delete", "deployment/young", "--cascade=foreground", timeout=120)


def test_address_is_released_only_if_no_network_namespace_has_it(node: Node) -> None:
    """One namespace has no process yet, like that of a sandbox that is starting."""
    running, starting, unused = node.sh(f"ls {LEASES}").split()[0], "10.244.0.200", "10.244.0.201"
    node.sh("ip netns add cni-starting; ip -n cni-starting link set lo up")
    node.sh(f"ip -n cni-starting address add {starting}/32 dev lo")
    node.sh(f"cd {LEASES}; cp {running} /root/lease; truncate --size=0 {running} {starting} {unused}")
    node.operator.retry("the unused address is released", lambda: unused in node.moved_aside("/var/lib/cni"), 90)
    assert {running, starting} <= {*node.sh(f"ls {LEASES}").split()}
    node.sh(f"cp /root/lease {LEASES}/{running}; rm {LEASES}/{starting}; ip netns delete cni-starting")
    assert node.recover() == []


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("allocated_pods_state", "head -c 64 /dev/zero >{}"),
        ("memory_manager_state", 'sed -i \'s/"checksum":[0-9]*/"checksum":1/\' {}'),
    ],
    ids=["zeros", "checksum"],
)
def test_checkpoint_heals_without_the_coordinator(node: Node, name: str, damage: str) -> None:
    node.sh("systemctl stop kubefort-coordinator; : >/var/lib/kubelet/owners_state")
    node.sh(f"{damage.format(f'/var/lib/kubelet/{name}')}; systemctl restart kubelet")
    node.operator.retry("the checkpoint is moved aside", lambda: name in node.moved_aside("/var/lib/kubelet"), 60)
    node.sh("systemctl start kubefort-coordinator; rm /var/lib/kubelet/owners_state")
    assert node.recover() == []
    assert node.moved_aside("/var/lib/kubelet").count(name) == 1
    assert f"/var/lib/kubelet/{name}" in node.sh("kfctl events -o json")


@pytest.mark.parametrize("damage", DAMAGES)
def test_operator_configuration(node: Node, damage: Callable[[Path], None]) -> None:
    damage(node.disk.mount / "etc/kubefort/kfctl.json")
    assert len(node.recover()) == 1


@pytest.mark.parametrize("group", ["node", "copies", "runtimes", "databases"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_every_kind_of_file(node: Node, damage: Callable[[Path], None], group: str) -> None:
    node.sh(f"rm -f {BACKUP}; kfctl backup {BACKUP}; sync")
    node.cut_power()
    paths = node.walk(node.disk.mount, group)
    assert paths or "KINDS" in os.environ
    for path in paths:
        if not path.is_symlink():
            damage(path)
        elif damage is empty and group == "node":  # a link has no content, but can be lost
            path.unlink()
    print(f"damaged {len(paths)} files:", *sorted({*kinds(node.disk.mount, paths)}))
    fixed = node.boot()
    if group == "node":
        assert all("/var/lib/kubefort/identity/" in each for each in fixed), "only the host's key needs an operator"
    checks.nothing_to_change(node.operator)


def kinds(root: Path, paths: list[Path]) -> Iterator[str]:
    """Yield the paths without the IDs, numbers and contents of images that make two files of one kind differ."""
    for path in paths:
        yield re.sub(r"[0-9a-f-]{32,}|\d+|(?<=/fs/).*|(?<=/diff/).*", "*", f"/{path.relative_to(root)}")
