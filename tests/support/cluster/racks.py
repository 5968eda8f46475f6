"""A cluster of three control-plane hosts and two workers in the lab's racks, seen from the routers."""

import json
from collections.abc import Iterable
from typing import Any

from tests.lab import Host, Lab, LabError, bundle
from tests.lab.racks import HOST_AS, PASSWORD
from tests.support.cluster import checks, services
from tests.support.cluster.operator import CLUSTER_FILE, Operator

LAYOUT = {"cp1": 1, "cp2": 2, "cp3": 3, "w1": 1, "w2": 2}
ZONE = "topology.kubernetes.io/zone"
COMMUNITY = "65000:100"


def with_hosts(lab: Lab, version: str) -> Operator:
    """Create and boot the hosts of LAYOUT."""
    bundle.ensure(version)
    hosts = lab.create_all(dict.fromkeys(LAYOUT, "trixie"), racks=LAYOUT)
    return Operator(lab, "trixie", version, hosts[:3], hosts[3:])


def build_with_bgp(lab: Lab, version: str) -> Operator:
    """Build a cluster that announces its API address and a pool of Service addresses, with BFD and a password."""
    operator, prefix = with_hosts(lab, version), lab.racks.prefix
    operator.vip = f"{prefix}.100.10"
    operator.settings = bgp_settings(operator)
    operator.first.write("/root/bgp.password", f"{PASSWORD}\n", 0o600)
    operator.build_from_file()
    return operator


def bgp_settings(operator: Operator) -> dict[str, Any]:
    """Return the part of cluster.yaml that `build_with_bgp` adds."""
    racks = operator.lab.racks
    common = {"passwordFile": "bgp.password", "bfd": True}
    peers = [
        {"address": router.address, "as": router.asn, "hostSelector": {ZONE: router.name}, **common}
        for router in racks.routers.values()
    ]
    return {
        "vip": {"address": operator.vip, "mode": "bgp"},
        "bgp": {"localAS": HOST_AS, "peers": peers, "communities": [COMMUNITY]},
        "serviceLoadBalancer": {
            "pools": [{"name": "public", "addresses": [f"{racks.prefix}.101.0/28"], "mode": "bgp"}]
        },
        "hosts": [
            {"name": host.name, "role": operator.role(host), "labels": {ZONE: f"rack{host.rack}"}}
            for host in operator.hosts
        ],
    }


def apply(operator: Operator, *flags: str, **settings: Any) -> str:
    """Run `kfctl apply` with a file that has only these settings."""
    operator.first.write(CLUSTER_FILE, json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    return operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes", *flags)


def findings(operator: Operator) -> list[dict[str, Any]]:
    """Return what `kfctl doctor` finds."""
    return list(json.loads(operator.first.run("kfctl", "doctor", "-o", "json", check=False, timeout=120)))


def wait_for_no_errors(operator: Operator) -> None:
    def none() -> bool:
        if errors := [each for each in findings(operator) if each["severity"] == "error"]:
            raise LabError(str(errors))
        return True

    operator.retry("doctor finds no error", none, 180)


def announcers(operator: Operator, destination: str) -> set[str]:
    """Return the hosts to which the routers send packets from outside for this address or range."""
    racks = operator.lab.racks
    used = racks.spine.next_hops(destination)
    hops = {hop for router in racks.routers.values() if router.uplink in used for hop in router.next_hops(destination)}
    return {host.name for host in operator.hosts if host.address in hops}


def wait_for_announcers(operator: Operator, destination: str, hosts: Iterable[Host], timeout: float = 120.0) -> None:
    """Wait until the routers use exactly these hosts."""
    expected = {host.name for host in hosts}

    def used() -> bool:
        if (found := announcers(operator, destination)) != expected:
            raise LabError(f"the routers use {sorted(found)}")
        return True

    operator.retry(f"routes to {destination} through {sorted(expected)}", used, timeout)


def publish_local(operator: Operator) -> str:
    """Run the site on every node behind a Service with the policy Local, and return its address."""
    pods = services.deployment()
    pods["kind"] = "DaemonSet"
    del pods["spec"]["replicas"]
    ports = [*services.service()["spec"]["ports"], {"name": "echo", "port": services.ECHO_PORT, "targetPort": 8007}]
    services.apply(operator, pods, services.service(externalTrafficPolicy="Local", ports=ports))
    operator.kubectl("rollout", "status", f"daemonset/{services.NAME}", "--timeout=180s", timeout=200)
    address = services.address_of(operator)
    wait_for_announcers(operator, address, operator.workers)
    services.wait_for_page(operator, address)
    return address


def in_pod(host: Host) -> tuple[str, ...]:
    """Return the prefix that runs a binary of the host in the network of its pod from `checks.deploy_echo`."""
    return ("nsenter", "--net", f"--target={host.run('pgrep', '--oldest', '--full', '^httpd -f -p 8080').strip()}")


def large_packets_pass(operator: Operator) -> None:
    """Send a megabyte over TCP, and a ping that must be fragmented, between the pods of the last two hosts."""
    near, far = operator.hosts[-2:]
    pods = checks.echo_pods(operator)
    for source, target in ((near, far), (far, near)):
        name, address = pods[target.name]
        operator.kubectl("exec", name, "--", "dd", "if=/dev/zero", "of=/tmp/www/large", "bs=1024", "count=1024")
        fetch = ("curl", "-fsS", "--max-time", "30", "-o", "/dev/null", "-w", "%{size_download}")
        assert source.run(*in_pod(source), *fetch, f"http://{address}:8080/large") == str(2**20)
        source.run(*in_pod(source), "ping", "-c", "1", "-w", "10", "-s", "4000", address)
