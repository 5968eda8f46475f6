"""A cluster starts in one rack and grows into two more, without BGP or a virtual IP. The tests run in order."""

import pytest
import yaml
from kubefort.model.network import tunnel

from tests.lab import CommandError, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks, racks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    return racks.with_hosts(lab, CURRENT)


def containers(operator: Operator) -> set[str]:
    pods = operator.get("pods", "--selector=app=echo")["items"]
    return {status["containerID"] for pod in pods for status in pod["status"]["containerStatuses"]}


def test_cluster_gains_two_subnets_without_restarting_pods(operator: Operator) -> None:
    settings = {"loadBalancer": "local", "components": {"haproxy": {"runMode": "systemd"}}}
    rack = Operator(operator.lab, operator.suite, CURRENT, [operator.first], operator.workers[:1], settings=settings)
    rack.build_from_file()
    checks.deploy_echo(rack)
    checks.pod_network_works(rack)
    assert not any(host.exists(f"/sys/class/net/{tunnel.DEVICE}") for host in rack.hosts)
    before = containers(rack)

    for host in operator.hosts:
        if host not in rack.hosts:
            operator.install_on(host)
            operator.join(host)
    operator.wait_for_coordinators()
    checks.cluster_works(operator)
    assert before < containers(operator)
    racks.large_packets_pass(operator)
    checks.nothing_to_change(operator)


def test_layer_2_virtual_ip_is_refused(operator: Operator) -> None:
    with pytest.raises(CommandError, match="bgp"):
        racks.apply(operator, vip={"address": f"{operator.lab.racks.prefix}.1.250"})
    assert yaml.safe_load(operator.first.run("kfctl", "config", "view"))["vip"] is None
    checks.nothing_to_change(operator)


def test_doctor_names_a_blocked_tunnel_port(operator: Operator) -> None:
    racks.wait_for_no_errors(operator)
    router = operator.lab.racks.routers[2]
    rule = f"type filter hook forward priority 0; udp dport {tunnel.PORT} drop"
    router.run("nft", f"table ip acl {{ chain forward {{ {rule}; }}; }}")
    try:
        operator.retry(
            "doctor names the port",
            lambda: "TunnelBlocked" in {each["reason"] for each in racks.findings(operator)},
            180,
        )
        print(operator.first.run("kfctl", "doctor", check=False))
    finally:
        router.run("nft", "delete table ip acl")
    racks.wait_for_no_errors(operator)


def test_cluster_returns_after_a_power_loss_of_all_racks_and_routers(operator: Operator) -> None:
    blackout.survive(operator)
    racks.large_packets_pass(operator)
    racks.wait_for_no_errors(operator)
    print(operator.steps.table())
