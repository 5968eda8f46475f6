"""A bare forky virtual machine with firewalld and NetworkManager, as the worker of a control plane in a container.

The tests run in order.
"""

import json
from collections.abc import Iterator

import pytest

from tests.lab import CommandError, Host, Lab, artifacts, until
from tests.support.cluster import first_hour, kernel, leftovers
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(3600)

CONTAINERD = "2."
STACKING = "kernel.apparmor_restrict_unprivileged_unconfined"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0)
    operator.install()
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.fixture(scope="module")
def vm(operator: Operator) -> Host:
    """The virtual machine, ready to join. The cluster starts last, so that it takes no CPU time from the boot."""
    vm = operator.lab.create("vm1", "forky", wait=False, vm=True)
    with operator.steps.step("first boot of vm1"):
        assert vm.wait_boot() == "running"
    operator.workers.append(vm)
    kernel.prepare(vm)
    first_hour.check_bare(vm)
    with operator.steps.step("install the packages on vm1"):
        operator.install_on(vm)
        vm.run("sync")
    operator.init()
    return vm


@pytest.fixture(scope="module")
def before_join(vm: Host) -> leftovers.Snapshot:
    return first_hour.snapshot(vm)


def check(operator: Operator, vm: Host, after: str) -> None:
    with operator.steps.step(f"check the node after {after}"):
        kernel.check_node(operator, vm, CONTAINERD)


def test_commands_and_network_faults_work_as_on_a_container(operator: Operator, vm: Host) -> None:
    def reachable() -> bool:
        return vm.run_coded("ping", "-c1", "-W1", operator.first.address, check=False)[0] == 0

    assert vm.run("hostname").strip() == vm.name
    assert vm.run("uname", "-r") != operator.first.run("uname", "-r")
    assert vm.run("sh", "-c", 'cat; echo "$A" "$0"', "$b 'c", stdin=b"in ", env={"A": "a;"}) == "in a; $b 'c\n"
    assert vm.run_coded("sh", "-c", "exit 7", check=False)[0] == 7
    with pytest.raises(CommandError) as timed_out:
        vm.run("sleep", "60", timeout=0.2)
    assert timed_out.value.code is None
    assert reachable()
    vm.pull_cable()
    until("eth0 loses its carrier", lambda: vm.read("/sys/class/net/eth0/carrier").strip() == "0", 30)
    assert not reachable()
    vm.plug_cable()
    until("the cable carries traffic again", reachable, 60)
    operator.lab.partition([vm], [operator.first])
    assert not reachable()
    operator.lab.heal()
    until("the partition ends", reachable, 60)


@pytest.mark.usefixtures("before_join")
def test_join_turns_swap_off_loads_modules_and_runs_a_confined_pod(operator: Operator, vm: Host) -> None:
    assert kernel.swap_areas(vm) == kernel.SWAP_AREAS
    assert "br_netfilter" not in kernel.modules(vm)
    vm.run("sysctl", f"{STACKING}=1")
    operator.join(vm)
    vm.run("sysctl", f"{STACKING}=0")
    kernel.deploy(operator, vm.name)
    # The agent's unit has fewer privileges than the shell in which the next test runs the checks.
    assert f"[AppArmor] {STACKING} is 1" in operator.first.run("kfctl", "events", "--host", vm.name, "-o", "json")
    with operator.steps.step("join to an answer through the Service"):
        kernel.wait_for_service(operator, vm)
    check(operator, vm, "the join")
    first_hour.check_own_python(vm)
    assert (first_hour.is_blocked(vm, 10250), first_hour.is_blocked(vm, 8098)) == (False, True)


@pytest.mark.parametrize(("restricted", "outcome"), [(1, "denied"), (0, "sent")])
def test_preflight_warns_exactly_if_apparmor_denies_signals(
    operator: Operator, vm: Host, restricted: int, outcome: str
) -> None:
    """1 is Ubuntu 26.04's default, and 0 is Debian's."""
    vm.run("sysctl", f"{STACKING}={restricted}")
    script = "sleep 5 & kill $! 2>/dev/null && echo sent || echo denied"
    assert (
        operator.kubectl("exec", f"daemonset/{kernel.NAME}", "-c", "web", "--", "sh", "-c", script).strip() == outcome
    )
    found = json.loads(vm.run("sh", "-c", "kubefort-agent preflight </var/lib/kubefort/spec.json"))
    assert [each["name"] for each in found].count("AppArmor") == restricted


def test_the_service_answers_after_network_manager_and_firewalld_restart(operator: Operator, vm: Host) -> None:
    with operator.steps.step("flush the rules, restart NetworkManager and firewalld, until the Service answers"):
        vm.run("sh", "-ec", "nft flush ruleset; systemctl restart NetworkManager firewalld")
        kernel.wait_for_service(operator, vm)


def test_reset_restores_swap_and_leaves_nothing(operator: Operator, vm: Host, before_join: leftovers.Snapshot) -> None:
    with operator.steps.step("kfctl node remove vm1"):
        operator.force_reset(vm)
    first_hour.check_as_before(vm, before_join)


def test_the_host_joins_a_second_time(operator: Operator, vm: Host) -> None:
    operator.join(vm)
    with operator.steps.step("second join to an answer through the Service"):
        kernel.wait_for_service(operator, vm)
    check(operator, vm, "the second join")
