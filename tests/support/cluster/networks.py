"""Checks for a cluster on a network whose hosts are not neighbors, so that pod traffic needs the tunnel."""

import json

from kubefort.model.network import tunnel

from tests.lab import LabError
from tests.support.cluster import checks, racks
from tests.support.cluster.operator import Operator


def tunnel_carries_pods(operator: Operator, mtu: int) -> None:
    """Check pods, a Service, DNS, large packets and `kfctl doctor`. `mtu` is that of the link between the hosts."""
    checks.pod_network_works(operator)
    for host in operator.hosts:
        routes = json.loads(host.run("ip", "-json", "route", "show", "proto", "75"))
        assert [each["dev"] for each in routes] == [tunnel.DEVICE] * (len(operator.hosts) - 1), host.name
        (link,) = json.loads(host.run("ip", "-json", "link", "show", tunnel.DEVICE))
        assert link["mtu"] == mtu - tunnel.OVERHEAD[4], host.name

    def pods_fit() -> bool:
        bridges = (host.read("/sys/class/net/cni0/mtu") for host in operator.hosts)
        return {*map(int, bridges)} == {mtu - tunnel.OVERHEAD[4]}

    operator.retry("the pods have the tunnel's MTU", pods_fit, 60)
    racks.large_packets_pass(operator)
    checks.nothing_to_change(operator)

    def is_clean() -> bool:
        doubts = ("TunnelBlocked", "TunnelMTUTooSmall", "TunnelNotChecked")
        if found := [
            each for each in racks.findings(operator) if each["severity"] == "error" or each["reason"] in doubts
        ]:
            raise LabError(str(found))
        return True

    operator.retry("doctor finds no error, and nothing about the tunnel", is_clean, 120)
