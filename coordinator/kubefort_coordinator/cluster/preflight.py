"""What preflight found on several hosts as one report, with what only shows when hosts are compared."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

import msgspec
from kubefort.errors import Refused
from kubefort.model.spec import Upgrade
from kubefort.model.status import Check

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import artifacts_for
from kubefort_coordinator.state.records import HostRecord

MAX_SKEW_S = 30.0
RESPONSE_TIMEOUT_S = 15.0
"""How long a member has for its checks; the slowest of them ends after 10 s."""

Found = tuple[str, Check]
"""A host's name, and a check that it did not pass."""


def check_clock(host: str, theirs: float, ours: float) -> None:
    """Raises Refused where a host's clock is off, and says by how much."""
    offset = theirs - ours
    if abs(offset) > MAX_SKEW_S:
        raise Refused(
            f"the clock of {host} is {abs(offset):.0f} s {'ahead of' if offset > 0 else 'behind'} the coordinator's",
            "set it right, for instance with `systemctl restart systemd-timesyncd` or chrony",
        )


def clock(coordinator: Coordinator, host: str) -> list[Check]:
    """ClockSkew: certificates and leases need one time; enrolment looked too, but that may be long ago."""
    session = coordinator.sessions.session(host)
    if session.status is None or not session.status.facts.time:
        return []
    try:
        check_clock(host, session.status.facts.time, session.last_seen)
    except Refused as error:
        return [Check("ClockSkew", "error", error.message, error.hint)]
    return []


def product_uuid(coordinator: Coordinator, host: str) -> list[Check]:
    """ProductUUID: clones of one virtual machine, which some storage and network plugins take for one host."""
    own = coordinator.records.require_host(host).facts.product_uuid.lower()
    others = (each for each in coordinator.records.hosts() if each.name != host)
    twins = [each.name for each in others if own and each.facts.product_uuid.lower() == own]
    if not twins:
        return []
    hint = "give each virtual machine a UUID of its own; with libvirt: virsh edit MACHINE"
    return [Check("ProductUUID", "warning", f"its product_uuid {own} is that of {', '.join(twins)} too", hint)]


COMPARISONS: dict[str, Callable[[Coordinator, str], list[Check]]] = {"ClockSkew": clock, "ProductUUID": product_uuid}


def checks(coordinator: Coordinator, host: str) -> list[Check] | None:
    """What was found for the host's newest spec, ignored errors as warnings; None while its agent has not looked."""
    spec, status = coordinator.publisher.spec(host), coordinator.sessions.session(host).status
    if status is None or status.observed_generation < spec.generation or status.preflight is None:
        return None
    compared = [check for compare in COMPARISONS.values() for check in compare(coordinator, host)]
    return _weighed((*status.preflight, *compared), spec.ignored_checks)


def _weighed(found: Iterable[Check], ignored: Iterable[str]) -> list[Check]:
    names = {each.lower() for each in ignored}
    return [
        msgspec.structs.replace(check, severity="warning") if {check.name.lower(), "all"} & names else check
        for check in found
    ]


async def of_members(coordinator: Coordinator, version: str, ignored: tuple[str, ...] = ()) -> list[Found]:
    """What the connected members that lack `version` find now, all at once; ignored errors as warnings."""
    hosts = [host for host in coordinator.hosts.members() if coordinator.sessions.session(host.name).connections]
    hosts = [host for host in hosts if not coordinator.hosts.has_version(host.name, version)]
    answers = await asyncio.gather(*(_of_member(coordinator, host, version) for host in hosts))
    return [
        (host.name, check)
        for host, found in zip(hosts, answers, strict=True)
        for check in _weighed(found, (*coordinator.publisher.spec(host.name).ignored_checks, *ignored))
    ]


async def _of_member(coordinator: Coordinator, host: HostRecord, version: str) -> list[Check]:
    """An agent of before these questions is not asked."""
    session, cluster = coordinator.sessions.session(host.name), coordinator.records.require_cluster().cluster
    found = [*(session.status.warnings if session.status else ()), *clock(coordinator, host.name)]
    if not session.checks:
        return [*found, Check("Preflight", "warning", "its agent is too old to run the checks", "kfctl self-upgrade")]
    upgrade = Upgrade(
        version, artifacts_for(cluster, host, coordinator.publisher.artifacts(version, host)), "artifacts"
    )
    try:
        return [*found, *await coordinator.remote_checks.ask(host.name, upgrade, RESPONSE_TIMEOUT_S)]
    except TimeoutError:
        late = f"its agent did not end the checks within {RESPONSE_TIMEOUT_S:.0f} s"
        return [*found, Check("Preflight", "error", late, "journalctl -u kubefort-agent")]


def by_check(found: Iterable[Found]) -> dict[Check, list[str]]:
    """The hosts on which each was found."""
    hosts: dict[Check, list[str]] = {}
    for host, check in found:
        hosts.setdefault(check, []).append(host)
    return hosts


def report(found: Iterable[Found]) -> str:
    """Errors, then warnings; the same one on several hosts once, and below each what to type."""
    hosts, lines = by_check(found), []
    for severity in ("error", "warning"):
        some = {check: names for check, names in hosts.items() if check.severity == severity}
        if some:
            lines.append(f"{len(some)} {severity}{'s' if len(some) > 1 else ''}:")
        for check, names in some.items():
            lines.append(f"  {', '.join(names)}: [{check.name}] {check.message}")
            lines += [f"    {check.hint}"] if check.hint else []
    return "\n".join(lines)


def describe(check: Check) -> str:
    """A check in one line."""
    return f"[{check.name}] {check.message}" + (f"; {check.hint}" if check.hint else "")
