"""A cluster in three racks announces its addresses to FRR routers. The tests run in order."""

import pytest
from kubefort.model.hosts.status import BgpFailure
from kubefort.model.network import tunnel

from tests.lab import Lab, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import run
from tests.support.cluster import blackout, checks, racks, services
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    return racks.build_with_bgp(lab, CURRENT)


def assert_served(operator: Operator) -> None:
    """Check from outside that the API and the Service answer through all of their hosts."""
    address = services.address_of(operator)
    racks.wait_for_announcers(operator, operator.vip, operator.control_planes)
    racks.wait_for_announcers(operator, address, operator.workers)
    operator.retry("30 pages in a row", lambda: {services.fetch(address) for _ in range(30)} == {services.PAGE}, 60)
    # /livez includes etcd, whose member needs a moment after its rack was cut off.
    livez = ("curl", "-fsk", "--max-time", "5", f"https://{operator.vip}:6443/livez")
    operator.retry("15 API responses in a row", lambda: {run(*livez) for _ in range(15)} == {"ok"}, 60)


def test_every_control_plane_host_announces_the_api_address(operator: Operator) -> None:
    racks.wait_for_announcers(operator, operator.vip, operator.control_planes)
    for path in operator.lab.racks.spine.show(f"bgp ipv4 {operator.vip}/32")["paths"]:
        assert racks.COMMUNITY in path["community"]["list"]
    checks.deploy_echo(operator)
    checks.healthy(operator)
    checks.pod_network_works(operator)
    racks.wait_for_no_errors(operator)
    operator.kfctl("vip", "status")
    checks.view_changes_nothing(operator)


def test_local_service_is_announced_only_where_a_pod_is_ready(operator: Operator) -> None:
    address = racks.publish_local(operator)
    assert services.fetch(address, "/cgi-bin/client") == operator.lab.racks.client
    pinned = {"app": "pinned"}
    services.apply(
        operator,
        services.deployment("pinned", node="w2"),
        services.service("local", selector=pinned, externalTrafficPolicy="Local"),
        services.service("cluster", selector=pinned),
    )
    local, cluster = services.address_of(operator, "local"), services.address_of(operator, "cluster")
    racks.wait_for_announcers(operator, local, operator.workers[1:])
    racks.wait_for_announcers(operator, cluster, operator.workers)
    for one in (local, cluster):
        services.wait_for_page(operator, one)
        assert {services.fetch(one) for _ in range(20)} == {services.PAGE}
    operator.kubectl("delete", "deployment/pinned", "service/cluster")
    racks.wait_for_announcers(operator, local, ())
    racks.wait_for_announcers(operator, cluster, ())


def test_announcements_follow_health_without_agents_and_coordinator(operator: Operator) -> None:
    each(lambda host: host.run("systemctl", "stop", "kubefort-agent"), operator.hosts)
    for host in operator.control_planes:
        host.run("systemctl", "stop", "kubefort-coordinator")
    try:
        assert_served(operator)
        frozen = operator.control_planes[2]
        pid = frozen.run("pgrep", "-x", "kube-apiserver").strip()
        frozen.run("kill", "-STOP", pid)
        try:
            racks.wait_for_announcers(operator, operator.vip, operator.control_planes[:2])
        finally:
            frozen.run("kill", "-CONT", pid)
        assert_served(operator)
    finally:
        for host in operator.control_planes:
            host.run("systemctl", "start", "kubefort-coordinator")
        each(lambda host: host.run("systemctl", "start", "kubefort-agent"), operator.hosts)
    racks.wait_for_no_errors(operator)


DISAGREEMENTS = {
    BgpFailure.LOCAL_AS: ["hosts remote-as 64999"],
    BgpFailure.NO_ANSWER: ["hosts password another"],
}


@pytest.mark.parametrize("failure", DISAGREEMENTS)
def test_doctor_names_what_the_router_disagrees_with(operator: Operator, failure: BgpFailure) -> None:
    router = operator.lab.racks.routers[3]
    for setting in DISAGREEMENTS[failure]:
        router.configure(f"neighbor {setting}")
    try:

        def named() -> bool:
            return f'"{failure}"' in operator.first.run("kfctl", "vip", "status", "-o", "json", check=False)

        operator.retry(f"vip status shows {failure}", named, 180)
        print(operator.first.run("kfctl", "doctor", check=False))
        assert "BgpSessionDown" in {each["reason"] for each in racks.findings(operator)}
    finally:
        router.kill()
        router.start()
    assert_served(operator)
    racks.wait_for_no_errors(operator)


def test_announced_pod_ranges_replace_the_tunnel(operator: Operator) -> None:
    with Load(operator) as load, services.Visitors(services.address_of(operator)) as visitors:
        racks.apply(operator, bgp={**racks.bgp_settings(operator)["bgp"], "announcePodRanges": True})
        load.settle()
    assert (load.failed, visitors.failed) == ([], [])
    for host in operator.hosts:
        racks.wait_for_announcers(operator, operator.get("node", host.name)["spec"]["podCIDR"], [host])
    device = f"/sys/class/net/{tunnel.DEVICE}"
    operator.retry("no host has a tunnel", lambda: not any(host.exists(device) for host in operator.hosts), 60)
    checks.pod_network_works(operator)
    racks.large_packets_pass(operator)


def test_cluster_returns_after_a_power_loss_of_all_racks_and_routers(operator: Operator) -> None:
    blackout.survive(operator)
    assert_served(operator)
    racks.wait_for_no_errors(operator)
    print(operator.steps.table())
