"""Combine the preflight results of several hosts into one report, and add the checks that compare hosts."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import islice
from typing import NamedTuple

import msgspec
from kubefort import findings
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import network_of
from kubefort.migrations import last_release
from kubefort.model import document
from kubefort.model.hosts.spec import Upgrade
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.policies import PolicyMode
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.settings.cluster import CONTROL_PLANE, VirtualIP
from kubefort.model.text import format_names

from kubefort_coordinator.core.clocks import check_clock
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import artifacts_for
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.fan_out import fan_out

RESPONSE_TIMEOUT_S = 60.0
"""Seconds that a node has to run its checks. They take about one, but more than 15 on a host with no idle CPU."""
WORKER_TIMEOUT_S = 20.0
"""Seconds that a worker has while all hosts are asked. It gets the full time before its own step."""
TOTAL_TIMEOUT_S = 120.0
AT_ONCE = 256
MAX_FINDINGS = 50

UNANSWERED = Check(
    "Preflight", "warning", "the agent did not finish the checks in time; they run again before the host is upgraded"
)

_UNANSWERED_ERROR = Check(
    "Preflight",
    "error",
    "the agent did not finish the checks in time",
    "run `journalctl -u kubefort-agent` on the host",
)


class HostCheck(NamedTuple):
    """A host's name, and a check that it did not pass."""

    host: str
    check: Check


def clock(coordinator: Coordinator, host: str) -> list[Check]:
    """Check for clock skew, which breaks certificates and leases. The check at enrolment may be long past."""
    session = coordinator.sessions.session(host)
    if session.status is None or not session.status.facts.time:
        return []
    try:
        check_clock(host, session.status.facts.time, session.last_seen)
    except Refused as error:
        return [Check("ClockSkew", "error", error.message, error.hint)]
    return []


def product_uuid(coordinator: Coordinator, host: str) -> list[Check]:
    """Check for cloned virtual machines, which some storage and network plugins mistake for a single host."""
    record = coordinator.records.require_host(host)
    uuid = record.facts.product_uuid.lower()
    if not uuid:
        return []
    duplicates = [
        similar.name
        for similar in coordinator.records.similar_hosts(host, record.address, record.facts)
        if similar.name != host and similar.facts.product_uuid.lower() == uuid
    ]
    if not duplicates:
        return []
    hint = "give each virtual machine a unique UUID; with libvirt, run `virsh edit MACHINE`"
    return [Check("ProductUUID", "warning", f"product_uuid {uuid} is also used by {', '.join(duplicates)}", hint)]


def subnet_mask(coordinator: Coordinator, host: str) -> list[Check]:
    """Check that a host and the control plane agree on whether they share a subnet. Otherwise they need the tunnel."""
    record = coordinator.records.require_host(host)
    if coordinator.records.require_cluster().cluster.pod_network != "routed":
        return []
    subnet = _subnet_of(coordinator, record)
    if subnet is None:
        return []
    for plane in coordinator.records.control_plane_hosts():
        plane_subnet = _subnet_of(coordinator, plane)
        if plane_subnet is None:
            continue
        reaches_plane_directly = _is_in(plane.address, subnet)
        is_reached_directly = _is_in(record.address, plane_subnet)
        if reaches_plane_directly != is_reached_directly:
            overlap = f"the subnet {subnet} overlaps {plane_subnet} of {plane.name}"
            message = f"{overlap}, so only one host reaches the other directly"
            return [Check("SubnetMask", "warning", message, "give both addresses the network's prefix length")]
    return []


def _subnet_of(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return the network of a host's address, or None if the host has not reported it."""
    status = coordinator.sessions.session(host.name).status
    networks = status.facts.networks if status else ()
    return next((network for network in networks if _is_in(host.address, network)), None)


def _is_in(address: str, network: str) -> bool:
    with contextlib.suppress(ValueError):  # the network is as the host reported it, and may be malformed
        return bool(network_of(address, (network,)))
    return False


def agent_version(coordinator: Coordinator, host: str) -> list[Check]:
    """Check that the agent has all settings that the host gets. An agent of the last release would never see some."""
    version = coordinator.sessions.version_of(host)
    if not last_release.is_at_most(version):
        return []
    settings = document.encode(coordinator.publisher.spec(host).cluster)
    unknown = last_release.unknown_settings(document.decode(settings, document.Object, "the settings"))
    if not unknown:
        return []
    message = f"the cluster uses {', '.join(unknown)}, which Kubefort {version} on this host does not have"
    return [Check("AgentVersion", "error", message, "install the coordinator's version of Kubefort on the host")]


COMPARISONS: dict[str, Callable[[Coordinator, str], list[Check]]] = {
    "ClockSkew": clock,
    "ProductUUID": product_uuid,
    "SubnetMask": subnet_mask,
    "AgentVersion": agent_version,
}


def checks(coordinator: Coordinator, host: str) -> list[Check] | None:
    """Return the findings for a host's latest spec, with ignored errors as warnings; None if not yet reported."""
    spec = coordinator.publisher.spec(host)
    status = coordinator.sessions.session(host).status
    if status is None or status.observed_generation < spec.generation or status.preflight is None:
        return None
    compared = [check for compare in COMPARISONS.values() for check in compare(coordinator, host)]
    return [check.unless_ignored(spec.ignored_checks) for check in (*status.preflight, *compared)]


async def of_members(
    coordinator: Coordinator,
    version: str,
    ignored: tuple[str, ...] = (),
    among: list[HostRecord] | None = None,
    *,
    total_s: float = TOTAL_TIMEOUT_S,
    final: bool = False,
) -> list[HostCheck]:
    """Check the connected nodes that do not run `version` yet, AT_ONCE at a time. Ignored errors become warnings.

    A worker that has not answered in its time, or after `total_s` seconds, gets the warning UNANSWERED. That is an
    error for a control-plane host, and with `final` for every host. `among` limits the hosts; None means all members.
    """
    hosts = coordinator.hosts.members() if among is None else among
    connected = [host for host in hosts if coordinator.sessions.session(host.name).connections]
    outdated = {host.name: host for host in connected if not coordinator.hosts.has_version(host.name, version)}
    must_answer = {name for name, host in outdated.items() if final or host.role == CONTROL_PLANE}

    def ask(name: str) -> Awaitable[tuple[Check, ...]]:
        timeout = RESPONSE_TIMEOUT_S if name in must_answer else WORKER_TIMEOUT_S
        return _run_upgrade_checks(coordinator, outdated[name], version, timeout)

    # The hosts that must answer are asked first, so that the total time cannot run out for them.
    order = sorted(outdated, key=lambda name: name not in must_answer)
    answers = await fan_out(order, ask, timeout=None, at_once=AT_ONCE, total=None if final else total_s)
    for error in answers.failures.values():
        if not isinstance(error, TimeoutError):
            raise error

    host_checks: list[HostCheck] = []
    for name in outdated:
        unanswered = _UNANSWERED_ERROR if name in must_answer else UNANSWERED
        answer = answers.results.get(name, (unanswered,))
        host_checks += _all_checks_of_member(coordinator, name, answer, ignored)
    return host_checks


def _all_checks_of_member(
    coordinator: Coordinator, name: str, answer: tuple[Check, ...], ignored: tuple[str, ...]
) -> list[HostCheck]:
    """Combine a host's answer with its standing warnings and its clock skew. Ignored errors become warnings."""
    status = coordinator.sessions.session(name).status
    standing_warnings = status.warnings if status else ()
    unique_checks = dict.fromkeys((*standing_warnings, *clock(coordinator, name), *answer))
    if not unique_checks:
        return []
    all_ignored = (*coordinator.publisher.spec(name).ignored_checks, *ignored)
    return [HostCheck(name, check.unless_ignored(all_ignored)) for check in unique_checks]


async def _run_upgrade_checks(
    coordinator: Coordinator, host: HostRecord, version: str, timeout: float
) -> tuple[Check, ...]:
    """Run the checks on one node."""
    cluster = coordinator.records.require_cluster().cluster
    artifacts = artifacts_for(cluster, host, coordinator.publisher.artifacts(version, host))
    return await coordinator.questions.preflight.ask(host.name, Upgrade(version, artifacts, "artifacts"), timeout)


async def of_virtual_ip(coordinator: Coordinator, vip: VirtualIP) -> list[HostCheck]:
    """Check on every control-plane host that it can serve `vip`. Raises TimeoutError if one does not answer.

    The hints are left out, because they are for `kfctl init`.
    """
    names = [host.name for host in coordinator.hosts.control_planes()]
    answers = await fan_out(
        names, lambda name: coordinator.questions.preflight.ask(name, vip, RESPONSE_TIMEOUT_S), timeout=None
    )
    if answers.failures:
        first_error = next(iter(answers.failures.values()))
        raise first_error
    host_checks = []
    for name in names:
        for check in answers.results[name]:
            ignored = coordinator.publisher.spec(name).ignored_checks
            without_hint = msgspec.structs.replace(check, hint="")
            host_checks.append(HostCheck(name, without_hint.unless_ignored(ignored)))
    return host_checks


async def of_settings(
    coordinator: Coordinator,
    check_name: str,
    settings: Mapping[str, Bgp | ServiceLoadBalancer | PolicyMode | tuple[str, ...]],
) -> list[HostCheck]:
    """Check that each host can use its new settings or kernel modules.

    A host that does not answer gets a warning with the name `check_name`.
    """

    def ask(name: str) -> Awaitable[tuple[Check, ...]]:
        return coordinator.questions.preflight.ask(name, settings[name], WORKER_TIMEOUT_S)

    connected = [name for name in settings if coordinator.sessions.session(name).connections]
    answers = await fan_out(connected, ask, timeout=None, at_once=AT_ONCE, total=TOTAL_TIMEOUT_S)
    unanswered = Check(check_name, "warning", "not checked, because the agent did not answer")
    host_checks = []
    for name in settings:
        for check in answers.results.get(name, (unanswered,)):
            ignored = coordinator.publisher.spec(name).ignored_checks
            host_checks.append(HostCheck(name, check.unless_ignored(ignored)))
    return host_checks


def by_check(host_checks: Iterable[HostCheck]) -> dict[Check, list[str]]:
    """Group the hosts by finding."""
    hosts: dict[Check, list[str]] = {}
    for host, check in host_checks:
        hosts.setdefault(check, []).append(host)
    return hosts


def report(host_checks: Iterable[HostCheck]) -> str:
    """Format errors, then warnings. Each finding appears once, with its hosts and with its hint below it."""
    hosts_by_check = by_check(host_checks)
    lines = []
    for severity in ("error", "warning"):
        matching = {check: names for check, names in hosts_by_check.items() if check.severity == severity}
        if matching:
            noun = f"{severity}s" if len(matching) > 1 else severity
            lines.append(f"{len(matching)} {noun}:")
        for check, names in islice(matching.items(), MAX_FINDINGS):
            lines.append(f"  {format_names(names, 50)}: " + findings.describe(check, names[0], "\n    "))
        if len(matching) > MAX_FINDINGS:
            lines.append(f"  and {len(matching) - MAX_FINDINGS} more")
    return "\n".join(lines)
