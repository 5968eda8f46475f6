"""Check that the hostname is a valid node name and resolves to this host."""

import ipaddress
import socket

from kubefort.config.validation import is_name, suggest_host_name
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.process import output_or_empty

from kubefort_agent.system import Host, facts, unit_files

MAX_NAME_LENGTH = 63
"""The limit for a label value. The node name is the value of the kubernetes.io/hostname label."""


async def host_name(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the hostname is a lowercase DNS name that resolves to a reachable address (kubeadm: Hostname)."""
    name = spec.node.name
    actual = socket.gethostname()
    if not is_name(name) or len(name) > MAX_NAME_LENGTH:
        message = f"invalid node name {name!r}: must be a lowercase DNS name of at most {MAX_NAME_LENGTH} characters"
        return [Check("Hostname", "error", message, f"hostnamectl set-hostname {suggest_host_name(name)}")]
    checks = await _check_resolution(host, spec, actual)
    if actual.lower() != name and not spec.adopted:  # kubeadm's kubelet may have --hostname-override
        message = f"the hostname is {actual}, but this host joined as {name}"
        checks.append(Check("Hostname", "warning", message, f"hostnamectl set-hostname {name}"))
    return checks


async def _check_resolution(host: Host, spec: NodeSpec, name: str) -> list[Check]:
    """Warn unless `name` resolves to an address of this host."""
    entry = f"{spec.node.address} {name}"
    if listed_address := _address_in_hosts_file(host, name):
        addresses = [listed_address]
        # The first matching entry wins, so the right one goes to the top.
        hint = f"sed -i '1i {entry}' /etc/hosts"
    else:
        addresses = await _resolve(name)
        hint = f"echo '{entry}' >> /etc/hosts"
    if {spec.node.address, *facts.addresses()} & set(addresses):
        return []

    if not addresses:
        message = f"{name} not found in /etc/hosts or DNS"
    elif all(ipaddress.ip_address(address.partition("%")[0]).is_loopback for address in addresses):
        message = f"{name} resolves to {', '.join(addresses)}, which is a loopback address"
    else:
        message = f"{name} resolves to {', '.join(addresses)}, which is not this host"
    return [Check("Hostname", "warning", f"{message} (expected {spec.node.address})", hint)]


def _address_in_hosts_file(host: Host, name: str) -> str | None:
    for line in unit_files.read(host.root, "/etc/hosts").splitlines():
        words = line.partition("#")[0].split()
        if name in words[1:]:
            return words[0]
    return None


async def _resolve(name: str) -> list[str]:
    """Resolve a name with NSS, including DNS. The timeout keeps a dead name server from delaying other checks."""
    output = await output_or_empty("getent", "ahosts", name, timeout=2)
    return list(dict.fromkeys(line.split()[0] for line in output.splitlines() if line.split()))


CHECKS = {"Hostname": host_name}
