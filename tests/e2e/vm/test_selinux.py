"""A bare trixie virtual machine with Debian's SELinux policy, as the worker of a control plane in a container."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, artifacts
from tests.support.cluster import checks, kernel
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(3600)

POD = f"daemonset/{kernel.NAME}"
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
