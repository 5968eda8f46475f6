"""Ask agents to check their hosts now, and turn their answers into problems."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from kubefort.model import health
from kubefort.model.health import HostHealth, Problem
from kubefort.model.status import Check
from kubefort.model.text import one_line

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.util.text import format_names

ANSWER_TIMEOUT_S = 8.0
SILENT_TIMEOUT_S = 0.2
"""For a host that has still not answered an earlier check."""
REQUEST_INTERVAL_S, MAX_SPREAD_S = 0.002, 10.0
"""Ask 500 hosts per second, but all of them within 10 s. This limits the load on the coordinator and on CoreDNS."""

_DNS = "kubectl -n kube-system get pods -l k8s-app=kube-dns -o wide\nkubectl -n kube-system logs -l k8s-app=kube-dns"
_PROXY = "kubectl -n kube-system get pods -l k8s-app=kube-proxy -o wide"
_FIREWALL = "on {host}: ip route; nft list ruleset    # check the routes to pods, and the firewall"
_TEXTS = {
    # reason: message, command
    health.DNS_TIMEOUT: ("cluster DNS does not respond", f"{_DNS}\n{_FIREWALL}"),
    health.DNS_FAILED: ("cluster DNS lookups fail", _DNS),
    health.LOCAL_DNS_FAILED: (
        "the DNS server in kubelet's clusterDNS setting fails",
        "kubectl -n kube-system get pods -o wide    # install or repair the node-local DNS cache",
    ),
    health.SERVICE_UNREACHABLE: ("the kubernetes Service does not respond", f"{_PROXY}\n{_FIREWALL}"),
    health.PROXY_UNHEALTHY: ("kube-proxy is unhealthy", f"{_PROXY}    # read the pod's logs, or delete it"),
    health.CONTAINERD_CONFIG: (
        "containerd's configuration lacks settings that the cluster needs",
        "on {host}: containerd config dump    # shows the effective configuration",
    ),
    health.CONTAINERD_DROP_IN: (
        "a drop-in overrides containerd's configuration",
        "on {host}: move the drop-in's settings into containerd's main configuration file",
    ),
    health.CONTAINERD_NOT_CHECKED: ("containerd's configuration was not checked", "on {host}: containerd config dump"),
    health.NO_SERVICE_ROUTE: (
        "cluster DNS and Services were not checked: no route to the service subnet",
        "on {host}: ip route    # add a default route, or a route to the service subnet",
    ),
}


@dataclass
class Answers:
    """Hosts by the outcome of asking them. Hosts that are not connected appear in none of the fields."""

    answered: dict[str, HostHealth] = field(default_factory=dict)
    timed_out: list[str] = field(default_factory=list)
    unsupported: list[str] = field(default_factory=list)


async def ask(coordinator: Coordinator, names: Sequence[str]) -> Answers:
    """Ask every connected host once. Returns within MAX_SPREAD_S + ANSWER_TIMEOUT_S seconds."""
    answers = Answers()
    interval = min(REQUEST_INTERVAL_S, MAX_SPREAD_S / max(1, len(names)))

    async def one(position: int, name: str) -> None:
        await asyncio.sleep(position * interval)
        session = coordinator.sessions.session(name)
        if session.connections and not session.checks_health:
            answers.unsupported.append(name)
        elif session.connections:
            try:
                answers.answered[name] = await coordinator.health_checks.ask(
                    name, None, ANSWER_TIMEOUT_S, SILENT_TIMEOUT_S
                )
            except TimeoutError:
                answers.timed_out.append(name)

    await asyncio.gather(*(one(position, name) for position, name in enumerate(names)))
    return answers


def unchecked(answers: Answers) -> list[Problem]:
    """Report the hosts whose current health is unknown."""
    found = []
    if hosts := tuple(sorted(answers.timed_out)):
        message = f"kubefort-agent does not respond on {format_names(hosts)}"
        detail = f"no answer to a health check within {ANSWER_TIMEOUT_S:g} s, so the reported state may be out of date"
        command = f"on {hosts[0]}: systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50"
        found.append(Problem(health.AGENT_TIMEOUT, message, detail, command, hosts))
    if hosts := tuple(sorted(answers.unsupported)):
        message = f"cluster DNS, Services and the container runtime were not checked on {format_names(hosts)}"
        detail = "the agent is too old to run a health check on request"
        found.append(Problem(health.NOT_SUPPORTED, message, detail, "kfctl self-upgrade VERSION", hosts, "warning"))
    return found


def failed_checks(answered: Mapping[str, HostHealth]) -> list[Problem]:
    """Report each reason once, with all hosts that have it and the details of the first, errors before warnings."""
    by_reason: dict[str, dict[str, Check]] = {}
    for name in sorted(answered):
        for check in answered[name].checks:
            by_reason.setdefault(check.name, {})[name] = check
    found = []
    for reason, checks in by_reason.items():
        hosts = tuple(sorted(checks, key=lambda name: checks[name].severity != "error"))
        message, command = _TEXTS.get(reason, (f"the check {reason} fails", "kfctl logs kubefort-agent --host {host}"))
        first, command = checks[hosts[0]], command.format(host=hosts[0])
        found.append(
            Problem(
                reason,
                f"{message} on {format_names(hosts)}",
                one_line(first.message, 400),
                command,
                hosts,
                first.severity,
            )
        )
    return found
