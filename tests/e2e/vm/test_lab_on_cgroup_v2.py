"""The lab's own code boots container hosts on an ordinary machine.

The machine is a virtual machine with systemd, cgroup v2, AppArmor, swap and every capability. A host joins a control
plane that runs outside.
"""

from pathlib import Path

import pytest

from tests.lab import Lab, artifacts
from tests.support.cluster import checks, kernel
from tests.support.cluster.nested_lab import CHECKOUT, PYTHON, VARIABLES, copy_lab
from tests.support.cluster.operator import Operator, package

pytestmark = pytest.mark.timeout(5400)


def test_a_container_host_boots_and_runs_a_pod(lab: Lab, tmp_path: Path) -> None:
    vm = lab.create("machine", "trixie+docker", vm=True)
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0, with_vip=False)
    with operator.steps.step("copy the lab and its host image"):
        copy_lab(vm, tmp_path)
    with operator.steps.step("boot a container host in the virtual machine"):
        listed = vm.run(PYTHON, "-m", "tests.lab", "--lab=inner", "up", "w1", env=VARIABLES, timeout=300)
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
