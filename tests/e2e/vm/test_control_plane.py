"""A single-node cluster in a bare trixie virtual machine with ufw, on a bond and a VLAN. The tests run in order."""

from collections.abc import Iterator

import pytest

from tests.lab import Lab, artifacts, bundle, until
from tests.support.cluster import checks, emulation, first_hour, kernel, leftovers
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.run_modes import setting

pytestmark = pytest.mark.timeout(3600)

VIP = "192.0.2.250"
NETWORK = """
cd /etc/systemd/network
printf '[NetDev]\\nName=bond0\\nKind=bond\\n[Bond]\\nMode=active-backup\\n' >10-bond0.netdev
printf '[NetDev]\\nName=bond0.7\\nKind=vlan\\n[VLAN]\\nId=7\\n' >10-vlan.netdev
printf '[Match]\\nName=eth0\\n[Network]\\nBond=bond0\\n' >10-eth0.network
printf '[Match]\\nName=bond0\\n[Network]\\nAddress=%s/24\\nGateway=%s.1\\nVLAN=bond0.7\\n' $0 ${0%.*} >10-bond0.network
echo "DNS=${0%.*}.1" >>10-bond0.network
printf '[Match]\\nName=bond0.7\\n[Network]\\nAddress=192.0.2.1/24\\n' >10-vlan.network
networkctl reload
/usr/lib/systemd/systemd-networkd-wait-online --interface=bond0:routable --interface=bond0.7:routable
"""
"""Moves the host's address to a bond, and adds a VLAN with the virtual IP's network."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    bundle.ensure(artifacts.CURRENT)
    vm = lab.create("cp1", "trixie", wait=False, vm=True)
    operator = Operator(lab, vm.suite, artifacts.CURRENT, [vm], [], vip=VIP)
    operator.settings["components"] = emulation.components()
    with operator.steps.step("first boot of cp1"):
        assert vm.wait_boot() == "running"
    vm.run("sh", "-ec", NETWORK, vm.address)
    # The owner's first rule makes ufw rewrite the packaged rule files in its own format, as any later rule would.
    vm.run("sh", "-ec", "ufw allow 22/tcp; ufw reload", timeout=120)
    kernel.prepare(vm)
    first_hour.check_bare(vm)
    operator.install()
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.fixture(scope="module")
def before_init(operator: Operator) -> leftovers.Snapshot:
    return first_hour.snapshot(operator.first)


@pytest.mark.usefixtures("before_init")
def test_init_makes_a_cluster_that_runs_a_confined_pod(operator: Operator) -> None:
    vm = operator.first
    assert kernel.swap_areas(vm) == kernel.SWAP_AREAS
    with operator.steps.step("copy the bundle to cp1"):
        vm.put(bundle.ensure(operator.version), BUNDLE)
    vm.write(CLUSTER_FILE, operator.cluster_file())
    with operator.steps.step("kfctl init"):
        operator.kfctl("init", f"--config={CLUSTER_FILE}", f"--bundle={BUNDLE}")
    with operator.steps.step("deploy a pod, until it answers through the Service"):
        kernel.deploy(operator, vm.name)
        kernel.wait_for_service(operator, vm)
    with operator.steps.step("check the node"):
        kernel.check_node(operator, vm, "2.")
        checks.etcd_healthy(operator)
        assert vm.run("ip", "-o", "address", "show", "to", VIP).split()[1] == "bond0.7"
        first_hour.check_own_python(vm)
        assert (first_hour.is_blocked(vm, 6443), first_hour.is_blocked(vm, 8098)) == (False, True)


def test_a_reboot_ends_pods_gracefully_and_the_control_plane_returns(operator: Operator) -> None:
    first_hour.reboot(operator, operator.first)
    with operator.steps.step("check the node after the reboot"):
        kernel.check_node(operator, operator.first, "2.")
        checks.etcd_healthy(operator)


def test_services_work_in_ipvs_mode(operator: Operator) -> None:
    vm = operator.first
    with operator.steps.step("change kube-proxy to a unit in IPVS mode"):
        operator.change(setting(["kube-proxy"], "systemd"))  # the lab's image has no ipset
        operator.settings["components"]["kube-proxy"] = {"runMode": "systemd"}
        operator.settings["kubeProxy"] = {"mode": "ipvs"}
        vm.write(CLUSTER_FILE, operator.cluster_file())
        operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")
    timeout = 60 * vm.time_factor
    until("the rules of the iptables mode are gone", lambda: "KUBE-SVC-" not in vm.run("iptables-save"), timeout, 5)
    kernel.wait_for_service(operator, vm)
    kernel.check_dns(operator, f"daemonset/{kernel.NAME}", timeout)
    address = operator.get("service", kernel.NAME)["spec"]["clusterIP"]
    assert f"-a -t {address}:80 -r " in vm.run("ipvsadm", "--save", "--numeric")


def test_reset_leaves_the_host_as_it_was(operator: Operator, before_init: leftovers.Snapshot) -> None:
    with operator.steps.step("kfctl reset"):
        operator.kfctl("reset", "--yes")
    leftovers.delete_retained_etcd_data(operator.first)
    first_hour.check_as_before(operator.first, before_init)
    assert operator.first.run("sh", "-ec", "ipvsadm --save --numeric; ipset list -name") == ""
