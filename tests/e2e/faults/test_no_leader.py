"""Faults that take the coordinators' leader away: expired certificates and full disks. The tests run in order.

The operator knows nothing but what `kfctl doctor -o json` prints.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import ageing, checks
from tests.support.cluster.operator import JOIN, PYTHON, Operator

pytestmark = pytest.mark.timeout(1500)

AGENT_CERTIFICATE = "/var/lib/kubefort/identity/tls.crt"
CHECK_VALIDITY = (
    "from kubefort.pki.identity import Identity; from kubefort.system.paths import IDENTITY; "
    "print(Identity.load(IDENTITY).lifetime_remaining > 0)"
)
INCOMING = "/var/lib/kubefort/incoming"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    # By default, a node keeps the condition DiskPressure for five minutes after space was freed.
    operator.settings = {"kubelet": {"evictionPressureTransitionPeriod": "20s"}}
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.echo_pods(operator)
    return operator


def doctor(host: Host) -> list[dict[str, Any]]:
    """Return the errors that `kfctl doctor` finds on a host, and print them. Fail if it crashes."""
    _, output = host.run_coded("kfctl", "doctor", "-o", "json", check=False, timeout=180)
    assert "Traceback" not in output, output
    all_findings, _ = json.JSONDecoder().raw_decode(output, output.index("["))
    errors = [finding for finding in all_findings if finding["severity"] == "error"]
    print(f"doctor on {host.name}: {len(errors)} error(s)")
    for error in errors:
        print(f"  {error['reason']} {error['hosts']}: {error['message']}; {error['detail'][:600]}")
        for fix in error["fixes"]:
            print(f"      {fix['kind']} {fix['host']}: {' '.join(fix['arguments'])}  # {fix['description']}")
    return errors


def follow_doctor(operator: Operator, timeout: float) -> list[str]:
    """Readmit hosts as `kfctl doctor` on the first host advises, until it finds no error. Return these hosts."""
    hosts = {host.name: host for host in operator.hosts}
    readmitted: list[str] = []

    def is_healthy() -> bool:
        errors = doctor(operator.first)
        for error in errors:
            command = error["fixes"][0]["arguments"]
            if command[:3] == ["kfctl", "node", "readmit"]:
                join_command = JOIN.findall(operator.first.run(*command))[0]
                print(hosts[command[3]].run(*join_command.split(), timeout=120))
                readmitted.append(command[3])
        return not errors

    operator.retry("doctor finds no error", is_healthy, timeout, interval=10)
    return readmitted


def age_all_hosts(operator: Operator) -> None:
    """Expire the certificates of all hosts, and leave the hosts off."""
    (worker,) = operator.workers
    # The coordinators stop last, so that all their copies of the state have the last change of each host's record.
    each(lambda host: host.run("systemctl", "stop", "kubefort-agent", "kubelet"), operator.hosts)
    each(lambda host: host.run("systemctl", "stop", "kubefort-coordinator"), operator.hosts)
    ca_directory = "/var/lib/kubefort/coordinator/pki"
    copied_directory = "/run/copied-cas"  # a worker has no CA key, and loses these at the next boot
    for name in ("fleet-ca.crt", "fleet-ca.key", "cluster/ca.crt", "cluster/ca.key"):
        worker.write(f"{copied_directory}/{name}", operator.first.read(f"{ca_directory}/{name}"))

    for host in operator.hosts:
        host.put(Path(ageing.__file__), "/root/ageing.py")
        aged_files = host.run(PYTHON, "/root/ageing.py", ca_directory, copied_directory).split()
        print(f"expired on {host.name}: {aged_files}")
        expected = {AGENT_CERTIFICATE, "/var/lib/kubelet/pki/kubelet-serving.crt"}
        if host is not worker:
            expected |= {"/etc/kubernetes/admin.conf", "/etc/kubernetes/pki/etcd/peer.crt"}
        if host is operator.first:
            expected.add("/etc/kubefort/kfctl.json")
        assert expected <= set(aged_files)
        host.run("sync")
    operator.lab.cut_power()


def test_all_hosts_return_after_400_days(operator: Operator) -> None:
    (worker,) = operator.workers
    revoked = operator.control_planes[2]
    operator.kfctl("node", "revoke", revoked.name, "--yes")
    age_all_hosts(operator)

    with operator.steps.step("from power-on until a coordinator leads"):
        operator.lab.restore_power(wait=True)
        doctor(operator.first)  # it must work at any moment
        operator.retry("a coordinator leads", lambda: operator.first.run("kfctl", "nodes"), 300)

    def connected_hosts() -> set[str]:
        hosts = json.loads(operator.first.run("kfctl", "nodes", "-o", "json"))
        return {host["name"] for host in hosts if host["connected"] and host["identity"] == "valid"}

    operator.retry("the coordinators' hosts connect by themselves", lambda: connected_hosts() >= {"cp1", "cp2"}, 90)
    on_worker = doctor(worker)[0]
    assert on_worker["fixes"][0]["arguments"] == ["kfctl", "node", "readmit", worker.name]
    # The revoked host has signed a certificate for itself too, but that gets it nothing.
    is_valid = (PYTHON, "-c", CHECK_VALIDITY)
    operator.retry("the revoked host has a valid certificate", lambda: revoked.run(*is_valid).strip() == "True", 60)
    assert connected_hosts() == {"cp1", "cp2"}

    with operator.steps.step("following doctor"):
        assert sorted(follow_doctor(operator, 420)) == [revoked.name, worker.name]
    checks.cluster_works(operator)
    assert "expired" not in operator.kfctl("certs", "list")
    operator.first.run("kubectl", "get", "nodes")  # with root's own kubeconfig
    print(operator.steps.table())


def fill_disk(host: Host) -> None:
    """Fill the disk completely, and keep it full: the kubelet frees some space, and so do the failing services."""
    host.run("sh", "-c", f"mkdir -p {INCOMING} && fallocate --length=50M {INCOMING}/v1.0.0")
    host.fill_disk("/var")
    refill = "while :; do cat /dev/zero >>/var/.lab-fill2; sleep 1; done 2>/dev/null"
    host.run("systemd-run", "--unit=lab-refill", "sh", "-c", refill)


def check_doctor_names_the_disk(host: Host) -> dict[str, Any]:
    """Return doctor's first finding, which must be the full disk."""
    errors = doctor(host)
    assert errors[0]["reason"] == "DiskFull"
    assert "largest: /var/.lab-fill (" in errors[0]["detail"]
    commands = [fix["arguments"] for error in errors for fix in error["fixes"]]
    assert not [command for command in commands if "take-over" in command]
    return errors[0]


def write_until_etcd_fails(operator: Operator) -> None:
    """Write to etcd until it has used up the space that it had allocated before the disks were full."""
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": "x" * 900_000}}
    config_map["metadata"] = {"generateName": "ballast-"}
    batch = json.dumps({"apiVersion": "v1", "kind": "List", "items": [config_map] * 8}).encode()

    def has_no_leader() -> bool:
        try:
            operator.kubectl("create", "--validate=false", "--request-timeout=5s", "-f", "-", stdin=batch)
        except LabError:
            return not operator.leaders()
        return False

    operator.retry("etcd fails, and no coordinator leads", has_no_leader, 180)


def test_full_disks(operator: Operator) -> None:
    operator.kubectl("create", "configmap", "kept", "--from-literal=word=mellon")
    (leader,) = operator.leaders()
    second, third = [host for host in operator.control_planes if host is not leader]

    with operator.steps.step("the leader's disk is full"):
        fill_disk(leader)
        check_doctor_names_the_disk(leader)
        operator.retry("a change is stored", lambda: second.run("kfctl", "token", "create"), 60)

    with operator.steps.step("most disks are full"):
        fill_disk(second)
        write_until_etcd_fails(operator)

        def leads_to_a_full_disk() -> bool:
            first_fixes = [error["fixes"][0] for error in doctor(third)]
            next_hosts = {fix["host"] for fix in first_fixes if fix["arguments"] == ["kfctl", "doctor"]}
            return bool(next_hosts & {leader.name, second.name})

        operator.retry("doctor sends the operator to a host with a full disk", leads_to_a_full_disk, 60)

    with operator.steps.step("all disks are full"):
        fill_disk(third)
        full_disks = each(check_doctor_names_the_disk, operator.control_planes)

    with operator.steps.step("from free space until a coordinator leads"):
        for host, finding in zip(operator.control_planes, full_disks, strict=True):
            host.run(*finding["fixes"][0]["arguments"])
            assert not host.exists(INCOMING)
            host.run("systemctl", "stop", "lab-refill")
            host.free_disk("/var")
        operator.retry("a coordinator leads", lambda: operator.first.run("kfctl", "nodes"), 420)

    with operator.steps.step("until doctor finds no error"):
        for host in operator.control_planes:  # the kubelet has deleted unused images, and the lab has no registry
            host.put(bundle.ensure(CURRENT) / "images/busybox.tar", "/root/busybox.tar")
            host.run("ctr", "--namespace=k8s.io", "images", "import", "/root/busybox.tar")
        assert follow_doctor(operator, 420) == []
    checks.cluster_works(operator)
    assert operator.get("configmap", "kept")["data"] == {"word": "mellon"}
    print(operator.steps.table())
