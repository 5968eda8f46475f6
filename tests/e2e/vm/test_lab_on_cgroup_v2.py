"""The lab's own code boots container hosts on an ordinary machine, and the demo runs there.

The machine is a virtual machine with systemd, cgroup v2, AppArmor, swap and every capability. In the first test, a host
joins a control plane that runs outside. An emulated CPU is too slow for five hosts, so the demo has one.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab import Host, Lab, artifacts, bundle, debian, image
from tests.lab.paths import cache
from tests.lab.shell import SLOWDOWN_VARIABLE, run
from tests.support.cluster import checks, kernel, services
from tests.support.cluster.operator import Operator, package
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(5400)

CHECKOUT = "/root/kubefort"


def copy_lab(vm: Host, scratch: Path) -> None:
    """Give the machine the tests' code, and the host image, which is too slow to build there."""
    vm.put(REPOSITORY / "tests", f"{CHECKOUT}/tests")
    run("docker", "save", f"--output={scratch / 'image.tar'}", image.ensure("trixie"), timeout=600)
    vm.put(scratch / "image.tar", "/root/image.tar")
    (scratch / "image.tar").unlink()
    vm.run("sh", "-ec", "docker load --input=/root/image.tar; rm /root/image.tar", timeout=300)


def test_a_container_host_boots_and_runs_a_pod(lab: Lab, tmp_path: Path) -> None:
    vm = lab.create("machine", "trixie+docker", vm=True)
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0, with_vip=False)
    with operator.steps.step("copy the lab and its host image"):
        copy_lab(vm, tmp_path)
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


@pytest.mark.timeout(9000)
def test_the_demo_runs_to_its_end(lab: Lab, tmp_path: Path) -> None:
    """Run `make demo HOSTS=1` from its last step on. The machine has no internet access, so it gets what is built."""
    lab.observe()
    lab.down()  # an emulated control plane needs all the cores
    vm = lab.create("machine", "trixie+docker", vm=True)
    assert vm.exists("/sys/fs/cgroup/cgroup.controllers")
    copy_lab(vm, tmp_path)
    vm.put(package(), f"{CHECKOUT}/dist/{package().name}")
    built = bundle.ensure(artifacts.CURRENT)
    vm.put(built, f"/root/.cache/kubefort-lab/{built.relative_to(cache())}")
    variables = {"PYTHONPATH": CHECKOUT, "KUBEFORT_LAB_MIRROR": debian.MIRROR}
    if vm.time_factor > 1:
        variables[SLOWDOWN_VARIABLE] = str(2 * vm.time_factor)  # the demo's timeouts were not made for emulation

    demo = "python3 -m tests.tools.demo"
    code, output = vm.run_coded("sh", "-c", f"{demo} up 1 2>/root/demo.log", env=variables, check=False, timeout=1400)
    print(output)
    if code != 0:
        print(vm.read("/root/demo.log"))
        vm.run("python3", "-m", "tests.lab", "--lab=demo", "logs", "/root/logs", env=variables, timeout=200)
        vm.get("/root/logs", REPOSITORY / "build/logs/demo-in-vm")
    assert code == 0
    assert output.splitlines()[-1].strip() == services.PAGE

    vm.run("sh", "-c", f"{demo} down", env=variables, timeout=120)
    assert vm.run("docker", "ps", "--all", "--quiet") == ""
    assert kernel.swap_areas(vm) == {"/dev/vda"}, "the demo must not turn off the machine's swap"
