"""An etcd member that loses its data is rebuilt automatically. If two of three do, nothing is changed."""

import json
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, full_etcd
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

DATA = "/var/lib/etcd/member"
DAMAGE = {
    # host → shell command that corrupts its member
    "cp2": f"truncate -s 4096 {DATA}/snap/db",
    "cp3": f"for log in {DATA}/wal/*.wal; do truncate -s 0 $log; done",
    "cp1": f"rm -rf {DATA}",
}
TIMEOUT_S = 420.0
"""Long, because kubelet backs off for up to five minutes and the machine is busy."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.install()
    settings = json.loads(operator.cluster_file())
    del settings["hosts"]
    settings["components"] = full_etcd.SMALL_QUOTA
    operator.first.write("/root/small-etcd.yaml", json.dumps(settings))
    operator.init("--config=/root/small-etcd.yaml")
    for host in operator.hosts[1:]:
        operator.join(host)
    operator.wait_for_coordinators()
    checks.nodes_ready(operator)
    yield operator
    print(f"\n{operator.steps.table()}")


def members(operator: Operator) -> dict[str, int]:
    """Return member IDs by name. A member that was added but has not started has an empty name."""
    output = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))
    return {member.get("name", ""): member["ID"] for member in output["members"]}


def make_follower(operator: Operator, name: str) -> None:
    """Move leadership away from a member: only the leader remembers what a member has acknowledged."""
    status = json.loads(checks.etcdctl(operator, "endpoint", "status", "--cluster", "-w", "json"))
    ids = members(operator)
    if status[0]["Status"]["leader"] == ids[name]:
        successor = next(id for each, id in ids.items() if each != name)
        endpoint = next(each["Endpoint"] for each in status if each["Status"]["header"]["member_id"] == ids[name])
        checks.etcdctl(operator, f"--endpoints={endpoint}", "move-leader", f"{successor:x}")


def damage(host: Host, how: str) -> None:
    host.run("sh", "-c", f"kill -STOP $(pidof etcd); {how}; kill -KILL $(pidof etcd)")


@pytest.mark.parametrize("name", DAMAGE)
def test_member_that_lost_its_data_is_rebuilt_automatically(operator: Operator, name: str) -> None:
    operator.kubectl("create", "configmap", f"kept-{name}", "--from-literal=a=b")
    make_follower(operator, name)
    before = members(operator)
    damage(operator.lab.host(name), DAMAGE[name])

    def rebuilt() -> bool:
        now = members(operator)
        return {each for each in now if now[each] != before.get(each)} == {name}

    with operator.steps.step(f"{name}: {DAMAGE[name]}: rebuilt"):
        operator.retry(f"{name} has a new member ID", rebuilt, TIMEOUT_S)
        checks.etcd_healthy(operator, TIMEOUT_S)
        checks.api_servers_ready(operator, TIMEOUT_S)
    assert f"rebuilding the etcd member on {name}" in operator.first.run("kfctl", "events")
    operator.kubectl("get", "configmap", f"kept-{name}")
    checks.nothing_to_change(operator, 120)


def test_full_database_is_compacted_and_accepts_writes_again(operator: Operator) -> None:
    full_etcd.fill(operator.first)
    with operator.steps.step("a full database: freed"):
        operator.retry("etcd accepts writes again", lambda: full_etcd.freed(operator.first), TIMEOUT_S)
        operator.retry("a write", lambda: operator.kubectl("create", "configmap", "after-that") != "", TIMEOUT_S)
    checks.etcd_healthy(operator, TIMEOUT_S)


def test_without_quorum_nothing_is_changed_and_doctor_reports_it(operator: Operator) -> None:
    for host in operator.control_planes[1:]:
        damage(host, DAMAGE["cp2"])

    def reported() -> bool:
        _, output = operator.first.run_coded("kfctl", "doctor", check=False)
        return "etcd has no quorum: 1 of 3 members" in output

    operator.retry("doctor reports the lost quorum", reported, TIMEOUT_S)
    for host in operator.control_planes[1:]:
        print(host.run_coded("kfctl", "doctor", check=False)[1])
        assert host.run("stat", "--format=%s", f"{DATA}/snap/db").strip() == "4096"
