"""The demo runs to its end on an ordinary machine, which has cgroup v2.

The machine is a virtual machine. An emulated CPU is too slow for five hosts, so the demo has one.
"""

from pathlib import Path

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.lab.paths import cache
from tests.lab.vm import VirtualMachine
from tests.support.cluster import kernel, services
from tests.support.cluster.nested_lab import CHECKOUT, PYTHON, VARIABLES, copy_lab
from tests.support.cluster.operator import package
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(9000)


def test_the_demo_runs_to_its_end(lab: Lab, tmp_path: Path) -> None:
    """Run `make demo HOSTS=1` from its last step on. The machine has no internet access, so it gets what is built."""
    vm = lab.create("machine", "trixie+docker", vm=True)
    assert vm.exists("/sys/fs/cgroup/cgroup.controllers")
    copy_lab(vm, tmp_path)
    vm.put(package(), f"{CHECKOUT}/dist/{package().name}")
    built = bundle.ensure(artifacts.CURRENT)
    vm.put(built, f"/root/.cache/kubefort-lab/{built.relative_to(cache())}")
    assert isinstance(vm, VirtualMachine)
    vm.slow_down_clock()

    demo = f"{PYTHON} -m tests.tools.demo"
    code, output = vm.run_coded("sh", "-c", f"{demo} up 1 2>/root/demo.log", env=VARIABLES, check=False, timeout=1400)
    print(output)
    if code != 0:
        print(vm.read("/root/demo.log"))
        vm.run(PYTHON, "-m", "tests.lab", "--lab=demo", "logs", "/root/logs", env=VARIABLES, timeout=200)
        vm.get("/root/logs", REPOSITORY / "build/logs/demo-in-vm")
    assert code == 0
    assert output.splitlines()[-1].strip() == services.PAGE

    vm.run("sh", "-c", f"{demo} down", env=VARIABLES, timeout=120)
    assert vm.run("docker", "ps", "--all", "--quiet") == ""
    assert kernel.swap_areas(vm) == {"/dev/vda"}, "the demo must not turn off the machine's swap"
