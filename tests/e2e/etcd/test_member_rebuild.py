"""An etcd member that loses its data is rebuilt by itself; with two of three lost nothing is touched."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

DATA = "/var/lib/etcd/member"
DAMAGE = {
    # host → what happens to its member
    "cp2": f"truncate -s 4096 {DATA}/snap/db",
    "cp3": f"for log in {DATA}/wal/*.wal; do truncate -s 0 $log; done",
    "cp1": f"rm -rf {DATA}",
}
QUOTA = 64 << 20
FILL = (
    "for n in $(seq 100); do ETCDCTL_API=3 etcdctl --endpoints=https://127.0.0.1:2379"
    " --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt"
    " --key=/etc/kubernetes/pki/etcd/healthcheck-client.key put /filler </run/big || exit 0; done"
)
"""Ends with the first write that etcd refuses."""
BOUND_S = 420.0
"""Generous: kubelet's back-off is up to five minutes, and the lab's machine is busy."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.install()
    settings = json.loads(operator.cluster_file())
    del settings["hosts"]
    settings["components"] = {"etcd": {"extraArgs": {"quota-backend-bytes": str(QUOTA)}}}
    operator.first.write("/root/small-etcd.yaml", json.dumps(settings))
    operator.init("--config=/root/small-etcd.yaml")
    for host in operator.hosts[1:]:
        operator.join(host)
    checks.nodes_ready(operator)
    yield operator
    print(f"\n{operator.steps.table()}")


def members(operator: Operator) -> dict[str, int]:
    """By name; one that was added and has not started has none yet."""
    said = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))
    return {member.get("name", ""): member["ID"] for member in said["members"]}


def follow(operator: Operator, name: str) -> None:
    """Let another member lead: only a leader remembers what a member had acknowledged."""
    status = json.loads(checks.etcdctl(operator, "endpoint", "status", "--cluster", "-w", "json"))
    ids = members(operator)
    if status[0]["Status"]["leader"] == ids[name]:
        heir = next(id for each, id in ids.items() if each != name)
        endpoint = next(each["Endpoint"] for each in status if each["Status"]["header"]["member_id"] == ids[name])
        checks.etcdctl(operator, f"--endpoints={endpoint}", "move-leader", f"{heir:x}")


def damage(host: Host, how: str) -> None:
    host.run("sh", "-c", f"kill -STOP $(pidof etcd); {how}; kill -KILL $(pidof etcd)")


@pytest.mark.parametrize("name", DAMAGE)
def test_a_member_that_lost_its_data_is_rebuilt_by_itself(operator: Operator, name: str) -> None:
    operator.kubectl("create", "configmap", f"kept-{name}", "--from-literal=a=b")
    follow(operator, name)
    before = members(operator)
    damage(operator.lab.host(name), DAMAGE[name])

    def rebuilt() -> bool:
        now = members(operator)
        return {each for each in now if now[each] != before.get(each)} == {name}

    with operator.steps.step(f"{name}: {DAMAGE[name]}: rebuilt"):
        operator.retry(f"{name} has another member", rebuilt, BOUND_S)
        checks.etcd_whole(operator, BOUND_S)
        checks.api_servers_ready(operator, BOUND_S)
    assert f"the etcd member of {name} begins anew" in operator.first.run("kfctl", "events")
    operator.kubectl("get", "configmap", f"kept-{name}")
    checks.nothing_to_change(operator, 120)


def test_a_full_database_is_freed_and_takes_data_again(operator: Operator) -> None:
    fill = f"head -c 1000000 /dev/urandom | base64 -w0 | head -c 1000000 >/run/big; {FILL}"
    operator.first.run("sh", "-c", fill, timeout=600)

    def freed() -> bool:
        said = operator.first.run("kfctl", "events")
        return "EtcdNoSpace" in said and "EtcdSpaceFreed" in said

    with operator.steps.step("a full database: freed"):
        operator.retry("etcd takes data again", freed, BOUND_S)
        operator.retry("a write", lambda: operator.kubectl("create", "configmap", "after-that") != "", BOUND_S)
    checks.etcd_whole(operator, BOUND_S)


def test_without_a_quorum_nothing_is_touched_and_doctor_says_so(operator: Operator) -> None:
    for host in operator.control_planes[1:]:
        damage(host, DAMAGE["cp2"])

    def told() -> bool:
        _, said = operator.first.run_coded("kfctl", "doctor", check=False)
        return "etcd has no quorum: 1 of 3 members run, 2 are needed" in said

    operator.retry("doctor names the lost quorum", told, BOUND_S)
    for host in operator.control_planes[1:]:
        assert host.run("stat", "--format=%s", f"{DATA}/snap/db").strip() == "4096"
