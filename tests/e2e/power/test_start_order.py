"""After a cut of all hosts, etcd's members compare their data, and no host waits long for one that stays off."""

import time
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)

VALUE = b"the-value-as-it-was-written"
CHANGED = VALUE.upper()
TIMEOUT_S = 240.0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    operator.kubectl("create", "configmap", "witness", f"--from-literal=value={VALUE.decode()}")
    blackout.age_etcd(operator)
    yield operator
    print(f"\n{operator.steps.table()}")


def replace_in_database(host: Host, old: bytes, new: bytes) -> None:
    """Change a value on the disk of a host that is off."""
    host.disk.attach()
    database = host.disk.mount / "var/lib/etcd/member/snap/db"
    content = database.read_bytes()
    assert old in content
    with database.open("r+b") as file:
        file.write(content.replace(old, new))
    host.disk.detach()


def wait_for_cluster(operator: Operator, powered_on: float) -> None:
    blackout.heartbeats(operator, powered_on)
    checks.etcd_healthy(operator, TIMEOUT_S)
    checks.api_servers_ready(operator, TIMEOUT_S)


def newest_log(host: Host) -> str:
    return host.run("sh", "-c", "cat $(ls -t /var/log/pods/kube-system_etcd-*/etcd/*.log | head -1)")


@pytest.mark.parametrize("name", ["cp1", "cp2", "cp3"])
def test_a_member_with_changed_data_is_found_before_it_serves_clients(operator: Operator, name: str) -> None:
    lab, host = operator.lab, operator.lab.host(name)
    each(lambda one: one.run("sh", "-c", "rm /var/log/pods/kube-system_etcd-*/etcd/*.log; sync"), operator.hosts)
    lab.cut_power()
    replace_in_database(host, VALUE, CHANGED)
    lab.restore_power()

    def has_found_it(one: Host) -> bool:
        search = "grep -q 'found data inconsistency with peers' /var/log/pods/kube-system_etcd-*/etcd/*.log"
        return one.run_coded("sh", "-c", search, check=False)[0] == 0

    # cp3 starts first, so it is the others that refuse to form a quorum with it.
    finders = operator.hosts[:2] if name == "cp3" else [host]
    with operator.steps.step(f"until the changed data on {name} is found"):
        operator.retry("etcd finds the difference", lambda: all(map(has_found_it, finders)), TIMEOUT_S)
    assert "ready to serve client requests" not in newest_log(host)

    lab.cut_power()
    replace_in_database(host, CHANGED, VALUE)
    powered_on = time.time()
    lab.restore_power()
    wait_for_cluster(operator, powered_on)
    assert operator.get("configmap", "witness")["data"]["value"] == VALUE.decode()


def test_the_other_hosts_start_while_the_first_in_the_order_stays_off(operator: Operator) -> None:
    *others, first_in_order = operator.hosts
    operator.lab.cut_power()
    powered_on = time.time()
    operator.lab.restore_power(*others)
    with operator.steps.step("until the API answers without cp3"):
        operator.retry("the API answers", lambda: operator.kubectl("get", "--raw=/readyz"), TIMEOUT_S)
    for host in others:
        log = host.run("journalctl", "--unit=kubefort-stagger", f"--since=@{powered_on:.0f}")
        assert f"{first_in_order.address}: it is silent" in log
    operator.lab.restore_power(first_in_order)
    wait_for_cluster(operator, powered_on)
