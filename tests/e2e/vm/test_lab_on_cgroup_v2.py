"""The lab's own code boots a container host on an ordinary machine, as `make demo` does, and the host runs a pod.

The machine is a virtual machine with systemd, cgroup v2, AppArmor, swap and every capability. An emulated CPU is too
slow for the demo's control plane, so the host joins one that runs outside.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab import Lab, artifacts, debian
from tests.lab.shell import run
from tests.support.cluster import checks, kernel
from tests.support.cluster.operator import Operator, package
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(5400)

CHECKOUT = "/root/kubefort"


def test_a_container_host_boots_and_runs_a_pod(lab: Lab, tmp_path: Path) -> None:
    vm = lab.create("machine", "trixie+docker", vm=True)
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0, with_vip=False)
    with operator.steps.step("copy the lab and its host image, which is too slow to build there"):
        vm.put(REPOSITORY / "tests/lab", f"{CHECKOUT}/tests/lab")
        run("docker", "save", f"--output={tmp_path / 'image.tar'}", operator.first.image, timeout=600)
        vm.put(tmp_path / "image.tar", "/root/image.tar")
        (tmp_path / "image.tar").unlink()
        vm.run("sh", "-ec", "docker load --input=/root/image.tar; rm /root/image.tar", timeout=300)
    with operator.steps.step("boot a container host in the virtual machine"):
        variables = {"PYTHONPATH": CHECKOUT, "KUBEFORT_LAB_MIRROR": debian.MIRROR}
        listed = vm.run("python3", "-m", "tests.lab", "--lab=inner", "up", "w1", env=variables, timeout=300)
    address = listed.split()[1]
    pid = vm.run("docker", "inspect", "--format={{.State.Pid}}", "kubefort-lab-inner-w1").strip()

    def on_host(*command: str, timeout: float = 60.0) -> str:
        return vm.run(f"{CHECKOUT}/tests/lab/enter", pid, *command, env={"container": "docker"}, timeout=timeout)

    assert on_host("systemctl", "is-system-running").strip() == "running"
    assert on_host("cat", "/proc/self/cgroup").strip() == "0::/init.scope"

    # Route between the two labs, without Docker's address translation.
    vm.run("sh", "-ec", "iptables -I DOCKER-USER -j ACCEPT; iptables -t nat -I POSTROUTING -j ACCEPT")
    vm.run("nft", "delete", "table", "inet", "kubefort_lab_inner")
    operator.first.run("ip", "route", "add", f"{address.rpartition('.')[0]}.0/24", "via", vm.address)
    vm.put(package(), f"/proc/{pid}/root/root/kubefort.deb")
    on_host("dpkg", "--install", "/root/kubefort.deb", timeout=180)
    operator.install()
    operator.init()
    kernel.deploy(operator, "w1", plain=True)
    with operator.steps.step("kfctl join, until the pod answers through its Service"):
        on_host(*operator.token(), timeout=600)
        kernel.wait_for_service(operator, vm)
    pod = f"daemonset/{kernel.NAME}"
    kernel.check_dns(operator, pod, 120 * vm.time_factor)
    assert int(operator.kubectl("exec", pod, "--", "cat", "/sys/fs/cgroup/memory.max")) == kernel.MEMORY_LIMIT
    checks.nothing_to_change(operator, 120 * vm.time_factor)
    assert kernel.swap_areas(vm) == {"/dev/vda"}, "a lab host must not turn off the machine's swap"
    print(f"\n{operator.steps.table()}")
