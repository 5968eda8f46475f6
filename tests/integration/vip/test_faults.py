import json
import signal
import socket
import sys
import time
from typing import Any

import pytest

from tests.support.netns.address_monitor import measured
from tests.support.netns.hosts import VIP, VIP6, Host, Lab, sh, wait_for
from tests.support.netns.relay import Relay
from tests.support.netns.switch import inside

pytestmark = pytest.mark.e2e

KEY = {"id": 7, "secret": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"}
OTHER = {"id": 8, "secret": "ff" * 32}
ENFORCE = {"mode": "enforce", "keys": [KEY], "send_key_id": 7}


def test_cold_start_elects_one_and_graceful_stop_hands_over(lab: Lab) -> None:
    hosts = [lab.host(), lab.host()]
    for host in hosts:
        host.vip(auth=ENFORCE, extra_addresses=["10.99.0.101/32"], routes=[{"destination": "10.77.0.0/16"}])

    def elected() -> bool:
        return sorted(host.status()["state"] for host in hosts) == ["active", "backup"] and len(lab.holders()) == 1

    wait_for(elected, "one holder")
    # On a busy machine, either host can win the election.
    one, two = sorted(hosts, key=lambda host: not host.holds())
    assert one.holds("10.99.0.101")
    assert "10.77.0.0/16" in one.inside("ip", "route")
    one.kill(signal.SIGTERM)
    lab.wait_holder(two.number)
    assert not one.holds("10.99.0.101")
    assert "10.77.0.0/16" not in one.inside("ip", "route")
    assert two.status()["rejected"] == {}, two.status()


STOPPED_AT_THE_START = """
import pathlib, signal, sys
from kubefort_agent.vip.process import Process
process = Process(*map(pathlib.Path, sys.argv[1:]))
signal.raise_signal(signal.SIGTERM)
process.run()
"""


def test_a_stop_that_arrives_just_before_a_join_ends_the_process(lab: Lab) -> None:
    host = lab.host()
    host.write()
    paths = map(str, (host.config, host.services, host.run_dir, host.directory))
    assert host.spawn(sys.executable, "-c", STOPPED_AT_THE_START, *paths).wait(20) == 0, host.logs()


def test_link_failure_moves_the_vip_and_it_does_not_move_back(lab: Lab) -> None:
    one, _ = lab.pair()
    with measured(lab, "cable pulled"):
        one.cable(plugged=False)
        lab.wait_holder(2)
        assert "is down" in one.status()["reason"]
        one.cable(plugged=True)
    lab.wait_holder(2)


def test_preemption_moves_the_vip_back(lab: Lab) -> None:
    one, _ = lab.pair(preempt=True)
    one.cable(plugged=False)
    lab.wait_holder(2)
    one.cable(plugged=True)
    lab.wait_holder(1)


def test_vip_expires_after_the_process_is_killed(lab: Lab) -> None:
    one, two = lab.pair()
    with measured(lab, "SIGKILL"):
        one.kill(signal.SIGKILL)
        lab.wait_holder(2)
        one.vip()
    assert two.status()["state"] == "active"


@pytest.mark.parametrize("seconds", [1, pytest.param(30, marks=pytest.mark.slow)])
def test_stopped_process_loses_the_vip_and_resumes_as_backup(lab: Lab, seconds: float) -> None:
    one, two = lab.pair()
    with measured(lab, f"SIGSTOP for {seconds} s"):
        one.kill(signal.SIGSTOP)
        time.sleep(seconds)
        one.kill(signal.SIGCONT)
    assert one.status()["state"] == "backup"
    assert one.status()["late_timers"] >= 1  # a busy machine delays other timers too
    assert two.status()["transitions"] == 2


def test_manually_removed_vip_is_restored(lab: Lab) -> None:
    one, _ = lab.pair()
    with measured(lab, "address removed by hand"):
        one.inside("ip", "address", "delete", f"{VIP}/32", "dev", "eth0")
        lab.wait_holder(1)
        wait_for(
            lambda: any(event["reason"] == "AddressRestored" for event in one.status()["events"]),
            "the event is reported",
        )


def test_move_and_move_back(lab: Lab) -> None:
    one, two = lab.pair()
    reply = one.ask("move", to=two.address)
    assert reply["ok"], reply
    lab.wait_holder(2)
    assert not one.ask("move")["ok"]
    assert two.ask("move")["ok"]
    lab.wait_holder(1)
    assert not one.ask("dance")["ok"]


def test_move_without_a_backup_keeps_the_vip(lab: Lab) -> None:
    one = lab.host().vip()
    lab.wait_holder(1)
    reply = one.ask("move")
    assert not reply["ok"]
    assert "timed out" in reply["message"]
    assert one.holds()


def test_keys_rotate_and_authentication_rolls_out_in_place(lab: Lab) -> None:
    one, two = lab.pair()
    both = {"keys": [KEY, OTHER]}
    steps: list[dict[str, Any]] = [
        {"mode": "receive-only", **both},
        {"mode": "permissive", "send_key_id": 7, **both},
        {"mode": "enforce", "send_key_id": 7, **both},
        {"mode": "enforce", "send_key_id": 8, **both},
    ]
    for auth in steps:
        for host in (one, two):
            host.write(auth=auth)
            host.kill(signal.SIGHUP)
            expected = (auth["mode"], auth.get("send_key_id"))
            wait_for(
                lambda host=host, expected=expected: (  # type: ignore[misc]
                    (host.status()["auth_mode"], host.status()["auth_send_key_id"]) == expected
                ),
                f"{auth} is applied",
            )
    before = two.status()["received"]
    wait_for(lambda: two.status()["received"] > before + 3, "advertisements with the new key")
    assert (one.status()["transitions"], two.status()["transitions"]) == (2, 1)
    assert two.status()["rejected"] == {}


def test_foreign_router_without_the_key_is_ignored(lab: Lab) -> None:
    one, two = lab.pair(auth=ENFORCE)
    forged = {**ENFORCE, "keys": [{**KEY, "secret": "aa" * 32}]}
    foreign = lab.host().vip(auth=forged, addresses=["10.99.0.101/32"])  # it would not claim an address that is in use
    wait_for(lambda: foreign.status()["state"] == "active", "the foreign router advertises")
    foreign.write(auth=forged, addresses=["10.99.0.101/32", f"{VIP}/32"])
    foreign.kill(signal.SIGHUP)
    wait_for(lambda: one.status()["rejected"].get("auth-forged", 0) > 3, "forged advertisements are counted")
    assert one.status()["state"] == "active"
    assert two.status()["state"] == "backup"
    assert any(router["address"] == "10.99.0.3" for router in one.status()["foreign_routers"])


def test_invalid_configuration_is_ignored_on_reload(lab: Lab) -> None:
    one, _ = lab.pair()
    one.config.write_text('{"interface": 7}')
    one.kill(signal.SIGHUP)
    wait_for(lambda: one.status()["warnings"], "a warning")
    assert one.holds()


def test_unicast_and_ipv6(lab: Lab) -> None:
    one, two = lab.host(), lab.host()
    addresses = ["fe80::5e:1/64", f"{VIP6}/128"]
    one.vip(addresses=addresses, source=one.address6, peers=[two.address6], auth=ENFORCE)
    two.vip(addresses=addresses, source=two.address6, peers=[one.address6], auth=ENFORCE)
    lab.wait_holder(1, address=VIP6)
    one.kill(signal.SIGTERM)
    lab.wait_holder(2, address=VIP6)


READYZ = """
import http.server, pathlib, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        good = not pathlib.Path(sys.argv[1]).exists()
        body = b"ok" if good else b"[+]ping ok\\n[-]etcd failed: reason withheld\\nreadyz check failed\\n"
        self.send_response(200 if good else 500)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", 6443), Handler).serve_forever()
"""


def serve_readyz(host: Host) -> Any:
    """Start a fake API server, and return the path of a file that makes it unhealthy while it exists."""
    process, unhealthy = host.process, host.directory / f"sick{host.number}"
    host.server = host.spawn(sys.executable, "-c", READYZ, str(unhealthy))
    host.process = process
    return unhealthy


def test_vip_prefers_a_healthy_host_and_stays_assigned_if_none_is_healthy(lab: Lab) -> None:
    one, two = lab.host(), lab.host()
    health = {"url": "http://127.0.0.1:6443/readyz", "interval_ms": 100}
    one.vip(health=health)
    lab.wait_holder(1)  # No host is healthy, but one still holds the VIP.
    assert one.status()["health"]["cause"] == "refused"
    unhealthy_two = serve_readyz(two)
    two.vip(health=health)
    lab.wait_holder(2)
    unhealthy_one = serve_readyz(one)
    wait_for(lambda: one.status()["health"]["healthy"], "host 1 is healthy")
    unhealthy_two.touch()
    lab.wait_holder(1)
    assert "etcd" in two.status()["health"]["reason"]
    unhealthy_one.touch()
    wait_for(lambda: not one.status()["health"]["healthy"], "host 1 is unhealthy too")
    lab.wait_holder(1)


def test_cleanup_removes_a_leftover_vip(lab: Lab) -> None:
    one = lab.host()
    one.write()
    one.inside("ip", "address", "add", f"{VIP}/32", "dev", "eth0")
    one.inside(sys.executable, "-m", "kubefort_agent.vip.main", "cleanup", "--config", str(one.config))
    assert not one.holds()
    assert json.loads(one.config.read_text())["vrid"] == 51


def test_vip_is_not_claimed_while_another_host_uses_it(lab: Lab) -> None:
    one, foreign = lab.host(), lab.host()
    foreign.inside("ip", "address", "add", f"{VIP}/32", "dev", "eth0")
    mac = json.loads(foreign.inside("ip", "-j", "link", "show", "eth0"))[0]["address"]
    one.vip()
    wait_for(lambda: f"in use by {mac}" in one.status()["reason"], "the conflict is reported")
    assert not one.holds()
    foreign.inside("ip", "address", "delete", f"{VIP}/32", "dev", "eth0")
    lab.wait_holder(1)


def test_probe_reports_other_routers_and_the_address_conflict(lab: Lab) -> None:
    one = lab.host().vip()
    lab.wait_holder(1)
    two = lab.host()
    two.write()
    output = json.loads(
        two.inside(sys.executable, "-m", "kubefort_agent.vip.main", "probe", "--config", str(two.config))
    )
    assert [(speaker["address"], speaker["vrid"]) for speaker in output["speakers"]] == [(one.address, 51)]
    assert VIP in output["in_use"]


def test_master_steps_down_on_one_way_packet_loss(lab: Lab) -> None:
    one, two = lab.pair(preempt=True)
    with measured(lab, "one-way loss"):
        one.drop_outgoing(enabled=True)
        lab.wait_holder(2)
        assert "does not receive" in one.status()["reason"]
        one.drop_outgoing(enabled=False)
    assert two.status()["state"] == "active"


@pytest.mark.slow
def test_thirty_percent_packet_loss_leaves_one_holder(lab: Lab) -> None:
    _, two = lab.pair()
    with measured(lab, "30 % random loss for 10 s"), lab.filtered("numgen random mod 100 < 30 drop"):
        time.sleep(10)
    assert two.status()["lost"] > 5


def test_delayed_duplicated_and_reordered_advertisements_leave_one_holder(lab: Lab) -> None:
    one, two = lab.pair(auth=ENFORCE)
    with measured(lab, "up to 150 ms delay and 30 % duplicates for 5 s"), Relay(lab, one, two, 0.15, 0.3):
        time.sleep(5)
    assert two.status()["rejected"]["auth-replayed"] > 5


def test_healed_partition_leaves_one_holder_and_updates_client_arp_caches(lab: Lab) -> None:
    one, two = lab.pair()
    client = lab.host()

    def partition(how: str) -> None:
        for host in (one, two):
            sh("ip", "-n", lab.switch, "link", "set", host.port, "type", "bridge_slave", "isolated", how)

    def sends_to(host: Host) -> bool:
        mac = json.loads(host.inside("ip", "-j", "link", "show", "eth0"))[0]["address"]
        return mac in client.inside("ip", "neighbour", "show", VIP)

    with inside(client.namespace, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as udp:
        udp.sendto(b"", (VIP, 9))
    partition("on")
    lab.wait_holder(1, 2)
    wait_for(lambda: sends_to(two), "the client's ARP entry points to host 2")
    with measured(lab, "a partition heals", holders=2):
        partition("off")
    assert one.holds()
    wait_for(lambda: sends_to(one), "the client's ARP entry points to host 1")


# Runs kubefort-vip with its clock shifted by the number of seconds in a file, which is read on every call.
SHIFTED = """
import pathlib, sys, time
file, real = pathlib.Path(sys.argv.pop(1)), time.time
time.time = lambda: real() + float(file.read_text())
from kubefort_agent.vip.main import main
sys.exit(main())
"""
YEAR = 31_536_000


@pytest.mark.parametrize("shifted", [0, 1], ids=["master", "backup"])
def test_clock_jump_of_a_year_does_not_move_the_vip(lab: Lab, shifted: int) -> None:
    hosts = [lab.host(), lab.host()]

    def set_clock(number: int, ahead: int) -> None:
        (lab.directory / "new").write_text(str(ahead))
        (lab.directory / "new").rename(lab.directory / f"clock{number}")

    for number, host in enumerate(hosts):
        set_clock(number, 0)
        host.command = (sys.executable, "-c", SHIFTED, str(lab.directory / f"clock{number}"))
        host.vip(auth=ENFORCE)
        lab.wait_holder(1)
    two = hosts[1]
    with measured(lab, f"the clock of host {shifted + 1} a year ahead, then a year behind"):
        for ahead in (YEAR, -YEAR):
            received = two.status()["received"]
            set_clock(shifted, ahead)
            wait_for(lambda received=received: two.status()["received"] > received + 10, "advertisements")  # type: ignore[misc]
    assert no_failover(hosts)
    assert two.status()["rejected"] == {}


def no_failover(hosts: list[Host]) -> bool:
    """Return whether the first host has stayed the master since the election."""
    return [host.status()["transitions"] for host in hosts] == [2, 1]


def test_foreign_router_with_the_same_vrid_and_another_address_is_ignored(lab: Lab) -> None:
    one, two = lab.pair()
    with measured(lab, "a foreign router with the same VRID for 3 s"):
        foreign = lab.host().vip(addresses=["10.99.0.200/32"], priority=254)
        wait_for(lambda: foreign.holds("10.99.0.200"), "the foreign router holds its own address")
        time.sleep(3)
    assert no_failover([one, two])
    assert two.status()["foreign_routers"][0]["cause"] == "addresses"
    assert "10.99.0.200" in two.status()["foreign_routers"][0]["message"]


def test_metrics_are_printed_for_the_running_process(lab: Lab) -> None:
    one, _ = lab.pair()
    output = one.inside(sys.executable, "-m", "kubefort_agent.vip.main", "metrics", "--run-dir", str(one.run_dir))
    assert "kubefort_vip_holder 1.0\n" in output
    assert 'kubefort_vip_state{state="active"} 1.0\n' in output
