"""A dual-stack Service with kube-proxy in nftables mode, on nodes that talk IPv4. A third host is the client."""

import json
from functools import partial

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import services
from tests.support.cluster.operator import BUNDLE, Operator

pytestmark = pytest.mark.timeout(600)

IPV6 = "fd00:77::30"


def answers(client: Host, address: str) -> bool:
    script = f"exec 3<>/dev/tcp/{address}/80; printf 'GET /health HTTP/1.0\\r\\n\\r\\n' >&3; head -1 <&3"
    return " 200 " in client.run("timeout", "3", "bash", "-c", script)


def test_both_addresses_answer_and_a_service_without_endpoints_is_held(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    client = lab.create("client", "trixie")
    for number, host in enumerate((*operator.hosts, client), 1):
        host.run("sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=0", "net.ipv6.conf.eth0.disable_ipv6=0")
        host.run("ip", "address", "add", f"fd00:77::{number}/64", "dev", "eth0", "nodad")
    ipv4, unused = (services.pool_address(operator, index) for index in range(2))
    operator.settings = {
        "podSubnets": ["10.60.0.0/16", "fd00:60::/48"],
        "serviceSubnets": ["10.61.0.0/16", "fd00:61::/112"],
        "kubeProxy": {"mode": "nftables"},
        "serviceLoadBalancer": {"addresses": [ipv4, unused, IPV6]},
    }
    operator.install()
    operator.first.put(bundle.ensure(CURRENT), BUNDLE)
    operator.bootstrap(f"--bundle={BUNDLE}")
    dns = services.service("dns", selector={"k8s-app": "kube-dns"}, ipFamilyPolicy="RequireDualStack")
    dns["metadata"]["namespace"] = "kube-system"
    services.apply(operator, services.service("empty", loadBalancerIP=unused))
    services.address_of(operator, "empty")
    services.apply(operator, dns)

    def held() -> set[str]:
        status = json.loads(operator.first.run("kfctl", "vip", "status", "--output=json"))
        return {entry["address"] for entry in status["services"] if entry["holders"]}

    try:
        operator.retry("all addresses are held", lambda: held() == {ipv4, unused, IPV6}, 45)
        for address in (ipv4, IPV6):
            operator.retry(f"{address} answers", partial(answers, client, address), 30)
    finally:
        print(operator.first.run("kfctl", "vip", "status", check=False))
        print(operator.workers[0].run("nft", "list", "ruleset", check=False))
