"""Check that the hostname is a valid node name and resolves to this host."""

from __future__ import annotations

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
    found = await _resolution(host, spec, actual)
    if actual.lower() != name and not spec.adopted:  # kubeadm's kubelet may have --hostname-override
        message = f"the hostname is {actual}, but this host joined as {name}"
        found.append(Check("Hostname", "warning", message, f"hostnamectl set-hostname {name}"))
    return found


async def _resolution(host: Host, spec: NodeSpec, name: str) -> list[Check]:
    entry = f"{spec.node.address} {name}"
    answers = _in_hosts_file(host, name)
    # The first matching entry wins.
    hint = f"sed -i '1i {entry}' /etc/hosts" if answers else f"echo '{entry}' >> /etc/hosts"
    answers = answers or await _resolve(name)
    if {spec.node.address, *facts.addresses()} & set(answers):
        return []
    message = f"{name} resolves to {', '.join(answers)}" if answers else f"{name} not found in /etc/hosts or DNS"
    if answers:
        loopback = all(ipaddress.ip_address(answer.partition("%")[0]).is_loopback for answer in answers)
        message += ", which is a loopback address" if loopback else ", which is not this host"
    return [Check("Hostname", "warning", f"{message} (expected {spec.node.address})", hint)]


def _in_hosts_file(host: Host, name: str) -> list[str]:
    lines = unit_files.read(host.root, "/etc/hosts").splitlines()
    entries = (line.partition("#")[0].split() for line in lines)
    return next(([words[0]] for words in entries if name in words[1:]), [])


async def _resolve(name: str) -> list[str]:
    """Resolve a name with NSS, including DNS. The timeout keeps a dead name server from delaying other checks."""
    output = await output_or_empty("getent", "ahosts", name, timeout=2)
    return list(dict.fromkeys(line.split()[0] for line in output.splitlines() if line.split()))


CHECKS = {"Hostname": host_name}
