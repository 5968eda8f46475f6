"""Five hosts with emulated BMCs, three coordinators and unattended fencing. The tests run in order."""

import time
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, until
from tests.support.cluster import checks, power
from tests.support.cluster.errors import fails
from tests.support.cluster.operator import Operator
from tests.support.cluster.power import Witness, requests

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    return power.build(lab, store="etcd")


@pytest.fixture(scope="module")
def witness(operator: Operator) -> Iterator[Witness]:
    with power.witnessed(operator) as witness:
        yield witness


@pytest.fixture(autouse=True)
def _whole(operator: Operator, witness: Witness) -> Iterator[None]:
    """Start with every host on and allowed one unattended power-on, also after a test that failed."""
    operator.lab.restore_power()
    power.wait_until_whole(operator)
    for host in operator.hosts:
        operator.first.run("kfctl", "node", "power", "on", host.name)
    until("the pod writes", lambda: witness.last.at > time.time() - 2, 180)
    yield
    assert witness.two_writers() == 0


def leader(operator: Operator) -> Host:
    (host,) = (each for each in operator.control_planes if each.run("ss", "-Hltn", "sport = :7444").strip())
    return host


def absence(shell: Host, host: Host) -> str | None:
    (found,) = (each for each in power.view(shell, "nodes") if each["name"] == host.name)
    return (found.get("power") or {}).get("absence")


def test_commands_switch_hosts_and_keep_quorum(operator: Operator, witness: Witness) -> None:
    shell, begin = leader(operator), time.time()
    one, other = (host for host in operator.control_planes if host != shell)
    idle = next(host for host in operator.workers if host.name != witness.last.node)
    for host in operator.hosts:
        reading = power.view(shell, "node", "power", "status", host.name)
        assert (reading["state"], reading["identity"]) == ("on", "matches")

    boot = power.boot_id(idle)
    shell.run("kfctl", "node", "power", "cycle", idle.name, "--yes", timeout=120)
    shell.run("kfctl", "node", "power", "off", one.name, "--yes", timeout=120)
    assert not one.powered
    fails(shell, "kfctl", "node", "power", "off", other.name, "--yes", says=("quorum",))
    operator.retry(f"{one.name} is shown as off", lambda: absence(shell, one) == "Off", 60)
    assert power.refusals(shell).get(one.name, "SwitchedOff") == "SwitchedOff"
    shell.run("kfctl", "node", "power", "on", one.name, timeout=120)
    power.wait_until_whole(operator)
    checks.etcd_healthy(operator)
    assert power.boot_id(idle) != boot
    assert requests(operator, begin) == {idle.name: ["off", "on"], one.name: ["off", "on"]}
    assert "node-power" in shell.run("kfctl", "audit", "-o", "json")


def test_password_is_in_no_support_bundle_or_log_and_on_no_worker(operator: Operator) -> None:
    script = "mkdir /root/support; cd /root/support; kfctl support-bundle; tar -xzOf *.tar.gz; kfctl config view"
    password = operator.lab.bmc(operator.first).password
    assert password not in operator.first.run("sh", "-ec", script, timeout=300)
    for host in operator.hosts:
        assert password not in host.run("journalctl", "--all")
    for host in operator.workers:
        assert host.run_coded("grep", "-rqF", password, "/var/lib/kubefort", "/etc/kubernetes", check=False)[0] == 1


def test_fence_by_command_with_and_without_a_bmc(operator: Operator, witness: Witness, lab: Lab) -> None:
    old, begin = witness.last, time.time()
    host = lab.host(old.node)
    operator.kfctl("node", "fence", host.name, "--yes")
    assert (host.powered, power.tainted(operator)) == (False, {host.name})
    old = witness.wait_for_move(old, 90)
    operator.retry("the host is left off", lambda: power.refusals(operator.first) == {host.name: "SwitchedOff"}, 60)
    assert requests(operator, begin) == {host.name: ["off"]}
    operator.kfctl("node", "power", "on", host.name)
    power.wait_until_whole(operator)

    host, begin = lab.host(old.node), time.time()
    entries = [{**each, "bmc": None} if each["name"] == host.name else each for each in operator.settings["hosts"]]
    power.apply(operator, hosts=entries)
    try:
        fence = ("kfctl", "node", "fence", host.name, "--yes")
        fails(operator.first, *fence, says=("--confirm-off",))
        fails(operator.first, *fence, "--confirm-off", says=("may be running",))
        lab.cut_power(host)
        operator.retry("the agent is gone", lambda: operator.first.run(*fence, "--confirm-off", timeout=300), 90)
        witness.wait_for_move(old, 90)
        assert (power.tainted(operator), requests(operator, begin)) == ({host.name}, {})
        lab.restore_power(host)
        power.wait_until_whole(operator)
    finally:
        power.apply(operator)


def test_frozen_leader_is_fenced_and_stays_off_after_a_second_failure(operator: Operator, lab: Lab) -> None:
    host, begin = leader(operator), time.time()
    shell = next(each for each in operator.control_planes if each != host)
    power.freeze(host)
    operator.retry("the taint", lambda: power.tainted(operator) == {host.name}, 240)
    print(f"the frozen leader was tainted after {time.time() - begin:.0f} s")
    power.wait_until_whole(operator)
    checks.etcd_healthy(operator)
    assert requests(operator, begin) == {host.name: ["off", "on"]}

    begin = time.time()
    lab.cut_power(host)
    operator.retry("the host is held off", lambda: power.refusals(shell) == {host.name: "HeldOff"}, 240)
    assert (absence(shell, host), power.tainted(operator), requests(operator, begin)) == ("HeldOff", {host.name}, {})
    shell.run("kfctl", "node", "power", "on", host.name)
    power.wait_until_whole(operator)


def test_hung_reboot_gets_one_power_cycle(operator: Operator, witness: Witness) -> None:
    host, begin = next(each for each in operator.workers if each.name != witness.last.node), time.time()
    stops_last = "Before=kubefort-agent.service kubelet.service containerd.service"
    hangs = ("ExecStop=/bin/sleep infinity", "TimeoutStopSec=infinity", stops_last)
    host.run("systemd-run", "--remain-after-exit", *(f"--property={each}" for each in hangs), "true")
    operator.kfctl("node", "reboot", host.name, "--yes", "--reboot-timeout=60s")
    power.wait_until_whole(operator)
    assert requests(operator, begin) == {host.name: ["off", "on"]}
    assert not operator.get("node", host.name)["spec"].get("unschedulable")


def test_hosts_that_shut_down_or_reboot_themselves_are_left_alone(operator: Operator, witness: Witness) -> None:
    first, begin = leader(operator), time.time()
    shell = next(each for each in operator.control_planes if each != first)
    idle = next(each for each in operator.workers if each.name != witness.last.node)
    stops_last = "Before=kubefort-agent.service kubelet.service containerd.service"
    slow = ("ExecStop=/bin/sleep 100", "TimeoutStopSec=infinity", stops_last)  # longer than a fence takes
    idle.run("systemd-run", "--remain-after-exit", *(f"--property={each}" for each in slow), "true")
    idle.run("systemctl", "reboot", "--no-block", check=False)
    operator.retry("the reboot is known", lambda: absence(shell, idle) == "Rebooting", 60)
    first.run("systemctl", "poweroff", "--no-block", check=False)
    expected = {first.name: "SwitchedOff", idle.name: "Rebooting"}
    operator.retry("the next leader knows both reasons", lambda: power.refusals(shell) == expected, 90)
    operator.retry("the worker is back", lambda: power.refusals(shell) == {first.name: "SwitchedOff"}, 240)
    assert (first.powered, power.tainted(operator), requests(operator, begin)) == (False, set(), {})
    shell.run("kfctl", "node", "power", "on", first.name)
    power.wait_until_whole(operator)


def test_members_that_a_person_switches_off_stay_off(operator: Operator, lab: Lab) -> None:
    shell, begin = leader(operator), time.time()
    others = [each for each in operator.control_planes if each != shell]
    lab.cut_power(*others)
    until("the coordinator has read their BMCs", lambda: shell.exists("/var/lib/kubefort/coordinator/no-outage"), 180)
    assert requests(operator, begin) == {}
    lab.restore_power(*others)
    power.wait_until_whole(operator)


def lose_power(operator: Operator, stay_off: list[Host]) -> None:
    operator.lab.cut_power()
    begin = time.time()
    operator.lab.restore_power(*(host for host in operator.hosts if host not in stay_off))
    until("all hosts are on", lambda: all(host.powered for host in stay_off), 300, 2)
    power.wait_until_whole(operator)
    checks.etcd_healthy(operator)
    print(f"whole after {time.time() - begin:.0f} s, although {[host.name for host in stay_off]} stayed off")
    assert requests(operator, begin) == {host.name: ["on"] for host in stay_off}


def test_two_of_three_coordinators_stay_off_after_a_power_loss(operator: Operator) -> None:
    first = leader(operator)
    lose_power(operator, [first, next(host for host in operator.control_planes if host != first)])


def test_only_coordinator_powers_on_two_hosts_after_a_power_loss(operator: Operator) -> None:
    operator.change({"store": "sqlite"})
    only = leader(operator)
    lose_power(operator, [next(host for host in operator.control_planes if host != only), operator.workers[0]])
