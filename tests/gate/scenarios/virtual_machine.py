"""A worker with its own kernel: a bare Debian forky with cgroup v2, swap, AppArmor, firewalld and NetworkManager."""

from tests.support.cluster import first_hour, kernel
from tests.support.cluster.operator import Operator

CONTAINERD = "2."
KUBELET_PORT = 10250
UNRELATED_PORT = 8098
"""A port that Kubefort has no reason to open in the firewall."""


def a_bare_machine_joins_reboots_and_loses_power(operator: Operator) -> None:
    with operator.steps.step("boot vm1, and install the package"):
        vm = operator.lab.create("vm1", "forky", vm=True)
        kernel.prepare(vm)
        first_hour.check_bare(vm)
        operator.install_on(vm)
        vm.run("sync")
    assert kernel.swap_areas(vm) == kernel.SWAP_AREAS
    assert "br_netfilter" not in kernel.modules(vm)

    operator.workers.append(vm)
    operator.join(vm)
    kernel.deploy(operator, vm.name)
    kernel.wait_for_service(operator, vm)
    first_hour.check_own_python(vm)
    assert not first_hour.is_blocked(vm, KUBELET_PORT)
    assert first_hour.is_blocked(vm, UNRELATED_PORT)

    first_hour.reboot(operator, vm)

    # These two files show that the power cut is real: only the one that was synced keeps its content.
    vm.run("sh", "-ec", "echo kept >/var/lib/kept; sync /var/lib/kept /var/lib; echo lost >/var/lib/lost")
    with operator.steps.step("cut the power of vm1, until its pod answers"):
        operator.lab.cut_power(vm)
        vm.start()
        kernel.wait_for_service(operator, vm)
    assert vm.read("/var/lib/kept") == "kept\n"
    vm.run("test", "!", "-s", "/var/lib/lost")
    kernel.check_node(operator, vm, CONTAINERD)
    operator.lab.observe()

    operator.kubectl("delete", "daemonset,service", kernel.NAME, "--wait=false")
    operator.lab.remove(operator.workers.pop())
    operator.kfctl("node", "remove", vm.name, "--no-drain", "--force", "--yes")
