"""Faults from which a cluster recovers without a person."""

from tests.support.cluster import blackout, dead_host, drift
from tests.support.cluster.drift import Case
from tests.support.cluster.operator import Operator

MANIFEST = "/etc/kubernetes/manifests/kube-scheduler.yaml"
FORWARDING = "/proc/sys/net/ipv4/ip_forward"


def the_first_host_dies(operator: Operator) -> None:
    """The limits allow for a busy machine; the demo and the benchmarks measure the actual times."""
    loss, api_outage = dead_host.survive_first(operator)
    assert len(loss.leads) == 4  # the host led everything when it died
    assert api_outage < 5
    assert dead_host.removals(operator)[-1:] == [operator.first.name]
    assert loss.gap_s < 60, "Kubernetes alone takes 68 s"


def all_hosts_lose_power(operator: Operator) -> None:
    blackout.survive(operator)


def drift_is_repaired(operator: Operator) -> None:
    host = operator.control_planes[1]
    before = host.read(MANIFEST)
    drift.assert_corrected(operator, host, Case("deleted manifest", f"rm {MANIFEST}", f"test -s {MANIFEST}", MANIFEST))
    assert host.read(MANIFEST) == before
    drift.assert_corrected(operator, host, Case("lost sysctl", f"echo 0 >{FORWARDING}", f"grep -q 1 {FORWARDING}"))


def the_pod_network_is_repaired(operator: Operator) -> None:
    """Expect the agent's event, because any new pod would also give cni0 its address back."""
    case = Case("lost address", "ip address flush dev cni0", "ip -4 address show cni0 | grep inet", "lacks the address")
    drift.assert_corrected(operator, operator.workers[0], case)


def the_service_of_dns_is_repaired(operator: Operator) -> None:
    operator.kubectl("delete", "service", "kube-dns", "--namespace=kube-system")
    operator.retry("the Service of DNS is back", lambda: operator.get("service", "kube-dns", "-n=kube-system"), 120)
