"""A cluster of one host follows its host to a new address, and to a new network. The tests run in order."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import services
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    services.configure(operator, 2)
    operator.install()
    operator.init("--control-plane-workloads")
    services.apply(operator, services.deployment(tolerant=False), services.service())
    check_site(operator)
    return operator


def check_site(operator: Operator) -> None:
    services.wait_for_page(operator, services.pool_address(operator, 0))
    assert operator.get("node", operator.first.name)["spec"].get("taints") is None


def test_the_host_boots_with_another_address(operator: Operator, lab: Lab) -> None:
    host = operator.first
    lab.cut_power()
    lab.set_address(host, f"{host.address.rpartition('.')[0]}.99")
    lab.restore_power(wait=True)
    operator.retry("kubectl follows", lambda: f" {host.address} " in host.run("kubectl", "get", "nodes", "-owide"), 180)
    check_site(operator)
    operator.retry("kfctl status is healthy", lambda: host.run("kfctl", "status"), 90)


def test_the_host_moves_to_another_network(operator: Operator, lab: Lab) -> None:
    lab.cut_power()
    lab.move()
    lab.restore_power(wait=True)
    services.configure(operator, 2)
    operator.kfctl("address", "set", "--all", f"--service-addresses={operator.service_addresses}", "--yes")
    assert f" {operator.first.address} " in operator.first.run("kubectl", "get", "nodes", "-owide")
    check_site(operator)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 90)
