"""The host's name: one that a node can have, and that leads to this host."""

from __future__ import annotations

import ipaddress
import re
import socket
from pathlib import Path

from kubefort.config.validation import is_name
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import CommandFailed, run

from kubefort_agent.host import Host, facts

MAX_LINE_LENGTH = 63
"""The node's name is the value of its label kubernetes.io/hostname."""


async def host_name(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's Hostname: a DNS name in lower case that resolves to an address which others reach."""
    name, actual = spec.node.name, socket.gethostname()
    if not is_name(name) or len(name) > MAX_LINE_LENGTH:
        message = f"{name!r} is not a DNS name in lower case of at most {MAX_LINE_LENGTH} characters"
        return [Check("Hostname", "error", message, f"hostnamectl set-hostname {_suggestion(name)}")]
    found = await _resolution(host, spec, actual)
    if actual.lower() != name:
        message = f"this host calls itself {actual}, and joined as {name}"
        found.append(Check("Hostname", "warning", message, f"hostnamectl set-hostname {name}"))
    return found


def _suggestion(name: str) -> str:
    return re.sub(r"[^a-z0-9.]+", "-", name.lower())[:MAX_LINE_LENGTH].strip("-.") or "node-1"


async def _resolution(host: Host, spec: NodeSpec, name: str) -> list[Check]:
    entry = f"{spec.node.address} {name}"
    answers = _in_hosts_file(host.path("/etc/hosts"), name)
    # The first entry counts.
    hint = f"sed -i '1i {entry}' /etc/hosts" if answers else f"echo '{entry}' >> /etc/hosts"
    answers = answers or await _looked_up(name)
    if {spec.node.address, *facts.addresses(host.root)} & set(answers):
        return []
    said = f"{name} resolves to {', '.join(answers)}" if answers else f"neither /etc/hosts nor DNS knows {name}"
    if answers:
        loopback = all(ipaddress.ip_address(answer.partition("%")[0]).is_loopback for answer in answers)
        said += ", where nobody else reaches it" if loopback else ", which is not this host"
    return [Check("Hostname", "warning", f"{said}; needed is {spec.node.address}", hint)]


def _in_hosts_file(path: Path, name: str) -> list[str]:
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        return []
    entries = (line.partition("#")[0].split() for line in lines)
    return next(([words[0]] for words in entries if name in words[1:]), [])


async def _looked_up(name: str) -> list[str]:
    """What the name service says, DNS too; a name server that does not answer may not hold up the other checks."""
    try:
        output = await run("getent", "ahosts", name, timeout=2)
    except CommandFailed:
        return []
    return list(dict.fromkeys(line.split()[0] for line in output.stdout.splitlines() if line.split()))


CHECKS = {"Hostname": host_name}
