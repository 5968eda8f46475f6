"""Checks for a host that had nothing prepared: no container runtime, no CNI plugins, and a firewall that is on."""

import socket

import httpx

from tests.lab import Host
from tests.lab.shell import until
from tests.support.cluster import kernel, leftovers
from tests.support.cluster.operator import Operator

FIREWALL_RULES = (
    "if [ -d /etc/firewalld ]; then firewall-cmd --list-all-policies; firewall-cmd --list-all-zones; "
    "else ufw status verbose; fi"
)


def check_bare(host: Host) -> None:
    """Assert that the host has no runtime, and that its firewall blocks the kubelet's port."""
    paths = "/usr/lib/cni /opt/cni /etc/containerd"
    assert host.run("sh", "-c", f"command -v containerd; command -v runc; ls -d {paths} 2>/dev/null; true") == ""
    # firewalld reports that it has started before it has loaded its rules.
    until(f"the firewall on {host.name} blocks a port", lambda: is_blocked(host, 10250), 20 * host.time_factor, 2)


def is_blocked(host: Host, port: int) -> bool:
    """Return whether a firewall drops or rejects connections from outside. A port without a listener is refused."""
    try:
        socket.create_connection((host.address, port), 5).close()
    except ConnectionRefusedError:
        return False
    except OSError:
        return True
    return False


def check_own_python(host: Host) -> None:
    """Assert that the agent uses nothing of the Python that firewalld and ufw bring."""
    agent = host.run("systemctl", "show", "--property=MainPID", "--value", "kubefort-agent").strip()
    mapped = {line.split()[-1] for line in host.read(f"/proc/{agent}/maps").splitlines() if "python" in line}
    assert mapped
    assert all(path.startswith("/usr/lib/kubefort/") for path in mapped), mapped


def reboot(operator: Operator, host: Host) -> None:
    """Shut the host down and start it. Assert that kubelet ran the pod's preStop hook."""
    boot_id = host.read("/proc/sys/kernel/random/boot_id")
    with operator.steps.step("shut down"):
        host.stop()
    with operator.steps.step("power-on to an answer through the Service, after a shutdown"):
        host.start()
        assert host.read(f"{kernel.STOPPED}/boot-id") == boot_id
        if host is operator.first:
            until(f"the API server on {host.name} is ready", lambda: _is_ready(host), 300 * host.time_factor, 10)
        kernel.wait_for_service(operator, host)


def _is_ready(host: Host) -> bool:
    """Ask from outside: on an emulated host, a loop of kubectl starves the API server while it starts."""
    try:
        return httpx.get(f"https://{host.address}:6443/readyz", verify=False, trust_env=False, timeout=30).is_success
    except httpx.TransportError:
        return False


def snapshot(host: Host) -> leftovers.Snapshot:
    return {**leftovers.snapshot(host), "firewall": frozenset(host.run("sh", "-c", FIREWALL_RULES).splitlines())}


def check_as_before(host: Host, before: leftovers.Snapshot) -> None:
    """Assert that a reset has restored the host's swap, files, units and firewall."""
    assert kernel.swap_areas(host) == kernel.SWAP_AREAS
    left = leftovers.differences(before, snapshot(host))
    assert not left, "\n".join(left)
    assert host.run("systemctl", "list-units", "--no-legend", "kubepods*", "cri-containerd-*") == ""
    assert host.run("find", "/sys/fs/cgroup", "-maxdepth", "1", "-name", "kubepods*") == ""
    check_bare(host)
