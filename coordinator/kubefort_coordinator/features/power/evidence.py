"""Collect the evidence about a missing host, for the controller and again for the operation that switches it off."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf

import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import PowerReading

from kubefort_coordinator.core.checks import etcd_members
from kubefort_coordinator.core.clients.etcd.quorum import quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.host_failure import witnesses
from kubefort_coordinator.features.power import switch as power
from kubefort_coordinator.features.power.decision import LEASE_STILL_S, SETTLE_S, MissingHostEvidence, decide
from kubefort_coordinator.features.power.guards import FENCE, POWER
from kubefort_coordinator.features.power.memory import Absence, PowerMemory

LAPSE_S = 86400.0
"""A host that fails later than this after an unattended power-on gets another one."""
OUTAGE_S = 1800.0
"""For how long a boot of the coordinator's host explains why another host is off."""
_TAKES_HOST_AWAY = ("bootstrap", "adopt", "join", "reset", "set-address", "relocate", "etcd-restore")


@dataclass(frozen=True)
class Census:
    """All hosts at one moment.

    Attributes:
        missing: The disconnected hosts, except those that an operator has switched off, shut down or fenced.
        boots: The boot IDs of the connected hosts, first that of the coordinator's own.
        last_boot: When the last of them booted, in seconds since 1970 on the coordinator's clock.
    """

    missing: tuple[HostRecord, ...]
    connected: int
    boots: tuple[str, ...]
    last_boot: float


def census(coordinator: Coordinator) -> Census:
    """Look at every host once."""
    missing = []
    boots = list[str]()
    connected = 0
    last_boot = 0.0
    own = coordinator.records.settings().address
    for host in coordinator.hosts.members():
        session = coordinator.sessions.session(host.name)
        if not session.connections:
            missing += [] if host.power.off_by or host.power.announced == "shutdown" else [host]
            continue
        connected += 1
        if (status := session.status) and status.boot_id:
            boots.insert(0 if host.address == own else len(boots), status.boot_id)
            if status.booted:
                last_boot = max(last_boot, session.last_seen - max(0.0, status.facts.time - status.booted))
    return Census(tuple(missing), connected, tuple(boots), last_boot)


def absence_of(coordinator: Coordinator, name: str) -> Absence:
    """Return the current absence of a disconnected host."""
    disconnected_at = coordinator.sessions.session(name).disconnected_at
    known = coordinator.memory(PowerMemory).absences.get(name)
    if known is None or known.disconnected_at != disconnected_at:
        known = coordinator.memory(PowerMemory).absences[name] = Absence(disconnected_at, coordinator.monotonic())
    return known


def vanished_at(coordinator: Coordinator, name: str) -> float:
    """Return when a disconnected host was last heard of, in seconds since 1970, or 0 if that is not known."""
    return coordinator.sessions.session(name).last_seen or absence_of(coordinator, name).renewed


def latest(coordinator: Coordinator, name: str, *kinds: str) -> OperationRecord | None:
    """Return the newest operation of one of these kinds that affects a host."""
    operations = reversed(coordinator.records.operations())
    return next(
        (operation for operation in operations if operation.state.kind in kinds and name in operation.hosts), None
    )


def switched_off(host: HostRecord, since: float) -> PowerRefusal | None:
    """Return why the host's record says to leave it as it is, or None. A pause counts if it ends after `since`."""
    power_on = f"run `kfctl node power on {host.name}`"
    if not host.key_hashes:
        return PowerRefusal("Revoked", "its client certificate was revoked", f"run `kfctl node readmit {host.name}`")
    if host.power.before_restore:
        hint = f"if the restore has finished and the host may return, {power_on}"
        return PowerRefusal("BeforeRestore", "it has not connected since a restore", hint)
    if host.power.off_by:
        return PowerRefusal("SwitchedOff", f"{host.power.off_by} switched it off", power_on)
    if host.power.announced == "shutdown":
        return PowerRefusal("SwitchedOff", "it was shut down", power_on)
    if host.paused_until > since:
        return PowerRefusal("Paused", "an operator has paused it", f"run `kfctl node unpause {host.name}`")
    return None


def held_off(name: str) -> PowerRefusal:
    """Return the refusal for a host that has had its one power-on, or is off for an unknown reason."""
    hint = f"check its console and hardware, then run `kfctl node power on {name}`"
    return PowerRefusal("HeldOff", "it failed again after it was powered on, or someone may have switched it off", hint)


def excuse(coordinator: Coordinator, host: HostRecord) -> PowerRefusal | None:
    """Return why a missing host is left alone whatever the evidence says, or None."""
    if coordinator.records.is_unconfirmed():
        message = "the coordinator was restored from a backup, and no operator has confirmed that"
        return PowerRefusal("Unconfirmed", message, "run `kfctl restore`")
    if coordinator.records.settings().address in (host.address, *host.previous_addresses):
        return PowerRefusal(
            "OwnHost", "it runs this coordinator", f"on {host.name}, run `systemctl status kubefort-agent`"
        )
    # Work on the hardware often takes longer than the pause.
    if refusal := switched_off(host, min(coordinator.clock(), vanished_at(coordinator, host.name) or inf)):
        return refusal
    if host.power.held_off and host.power.fence and host.power.fence.pods_gone:
        return held_off(host.name)
    if host.leaving or host.left_behind:
        return PowerRefusal("InOperation", "it is being reset" if host.leaving else "the cluster has left its network")
    busy = latest(coordinator, host.name, *_TAKES_HOST_AWAY)
    if busy and busy.state.status == "running":
        return PowerRefusal("InOperation", f"operation {busy.state.id} ({busy.state.title}) is changing it")
    reboot = latest(coordinator, host.name, "reboot") if host.reboot.step == "updating" else None
    if reboot and reboot.state.status != "aborted":
        hint = f"check its console; if no update is running, run `kfctl operation abort {reboot.state.id}`"
        return PowerRefusal("InOperation", f"operation {reboot.state.id} is updating its packages", hint)
    return None


@dataclass(frozen=True)
class Checks:
    """The results of the checks that take seconds. See Evidence."""

    testimony: witnesses.Testimony | None = None
    power: PowerReading | None = None
    quorum: str | None = None


async def check(coordinator: Coordinator, host: HostRecord, *, bmc_only: bool = False) -> Checks:
    """Read the host's BMC and, at the same time, have it probed and ask etcd."""
    if bmc_only:
        return Checks(power=await _read_bmc(coordinator, host))
    asked = witnesses.probe(coordinator, host), _read_bmc(coordinator, host), _quorum_blocker(coordinator, host)
    testimony, reading, blocker = await asyncio.gather(*asked)
    if testimony.life == "alive":
        absence_of(coordinator, host.name).alive_at = coordinator.monotonic()
    return Checks(testimony, reading, blocker)


async def _read_bmc(coordinator: Coordinator, host: HostRecord) -> PowerReading:
    absence = absence_of(coordinator, host.name)
    reading = power.refused_login(coordinator, host) or await power.read(coordinator, host)
    if reading.failure not in ("", "unreachable"):  # as from a BMC that is still starting
        return reading
    before = absence.power
    absence.power = reading
    if before and before.failure and not reading.failure:
        absence.bmc_returned = True
    if reading.failure or reading.host_state == "on":
        absence.lost_power = bool(reading.failure)
    # Without this, a host that has had its power-on would be held off while it boots after a power loss.
    restarts = before and (before.host_state == "off" or (before.failure and host.power.powered_on_at))
    if restarts and reading.host_state == "on":
        absence.powered_at = coordinator.monotonic()
        absence.bmc_returned = False
    return reading


async def _quorum_blocker(coordinator: Coordinator, host: HostRecord) -> str:
    """Return why etcd has no quorum without the host, or "". Its own member is not asked, which would time out."""
    if host.etcd is None:
        return ""
    others = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
    if not others:
        return "it has the only etcd member"
    try:
        async with coordinator.etcd(*others) as etcd:
            voters = [
                member for member in await etcd_members.list_members(etcd, coordinator.records) if not member.is_learner
            ]
            own = etcd_members.member_of(voters, host)
            health = await etcd_members.member_health(etcd, [voter for voter in voters if voter is not own])
    except KubefortError as error:
        return f"the other etcd members do not answer ({error.message})"
    healthy = sum(each.healthy for each in health)
    needed = quorum(len(voters))
    return "" if healthy >= needed else f"{healthy} other etcd members are healthy, and quorum needs {needed}"


async def read_node(coordinator: Coordinator, name: str) -> str:
    """Note the node's lease, and return the status of its Ready condition, or "" if either cannot be read."""
    kubernetes = coordinator.kubernetes()
    absence = absence_of(coordinator, name)
    try:
        node = await kubernetes.get("Node", name)
        lease = await kubernetes.get("Lease", name, "kube-node-lease", "coordination.k8s.io/v1")
    except KubefortError:
        return ""
    if node is None or not (renewed := (lease or {}).get("spec", {}).get("renewTime")):
        return ""
    if renewed != absence.lease:
        absence.lease_changed = bool(absence.lease)
        absence.lease = renewed
        absence.lease_at = coordinator.monotonic()
        with contextlib.suppress(ValueError):
            absence.renewed = datetime.fromisoformat(renewed).timestamp()
    conditions = node.get("status", {}).get("conditions") or ()
    return next((str(condition.get("status")) for condition in conditions if condition.get("type") == "Ready"), "")


def weigh(coordinator: Coordinator, host: HostRecord, hosts: Census, ready: str, checks: Checks) -> MissingHostEvidence:
    """Combine what has been observed with the records. `ready` is from `read_node`."""
    cluster = coordinator.records.require_cluster().cluster
    absence = absence_of(coordinator, host.name)
    now = coordinator.monotonic()
    wall = coordinator.clock()
    record = host.power
    vanished = vanished_at(coordinator, host.name)
    on_at = record.on_at
    if vanished > record.powered_on_at or not (checks.power and checks.power.host_state == "off"):
        on_at = max(on_at, record.powered_on_at)  # a BMC can obey although its answer is lost
    boot_timeout_s = cluster.reboot_schedule.reboot_timeout_minutes * 60.0
    # If another host has booted since this one vanished, both may have lost power, and this one is only slower.
    # Boots count for one timeout after the first, or a host that keeps rebooting would protect this one forever.
    if absence.first_boot <= vanished < hosts.last_boot:
        absence.first_boot = hosts.last_boot
    last_boot = min(hosts.last_boot, absence.first_boot + boot_timeout_s)
    starts = [wall - each for each in (on_at, last_boot) if each > vanished]
    all_were_down = bool(record.running_boots and hosts.boots) and set(record.running_boots).isdisjoint(hosts.boots)
    was_powered_on = wall - LAPSE_S < record.powered_on_at <= on_at
    lost_power = absence.bmc_returned and vanished > on_at  # a fault can also reset the BMC at every power-on
    in_outage = (
        now - coordinator.memory(PowerMemory).outage_at < OUTAGE_S
        and not coordinator.sessions.session(host.name).last_seen
        and host.paused_until <= vanished  # it may have been switched off during a pause that has expired
    )
    had_no_power = in_outage if absence.lost_power is None else absence.lost_power
    timeout_s = None
    if on_at <= vanished:  # otherwise a power cycle has ended the reboot
        timeout_s = boot_timeout_s if record.announced == "reboot" else None
        timeout_s = _requested_reboot(coordinator, host, vanished) or timeout_s
    still_s = now - absence.lease_at if absence.lease else 0.0
    evidence = MissingHostEvidence(
        host=host.name,
        missing_s=now - absence.since,
        leading_s=coordinator.timers.elapsed("serving", ""),
        missing=tuple(each.name for each in hosts.missing if not (timeout_s and _in_same_batch(each, host))),
        max_missing=cluster.fencing.max_missing,
        connected=hosts.connected,
        boot_timeout_s=boot_timeout_s,
        quorum=checks.quorum,
        ready=ready,
        lease_still_s=still_s,
        lease_renewed=absence.lease_changed and still_s < LEASE_STILL_S,
        power=checks.power,
        started_s=min(now - absence.powered_at, *starts, inf),
        spent=record.held_off or (was_powered_on and not all_were_down and not lost_power),
        may_start=not record.held_off and (had_no_power or _was_switched_off(coordinator, host)),
        was_on=absence.lost_power is False or record.held_off,
        pods_remain=record.fence is not None and not record.fence.pods_gone,
        reboot_timeout_s=timeout_s,
    )
    found = checks.testimony
    if now - absence.alive_at < SETTLE_S and not (found and found.life == "alive"):  # as an overloaded host does
        return replace(evidence, life="alive", witnesses=f"less than {SETTLE_S:.0f} s ago")
    return replace(evidence, life=found.life, witnesses=str(found)) if found else evidence


def _was_switched_off(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether the operation that last asked for the host to be off has seen it off, or is still running."""
    record = host.power
    states = (
        operation.state
        for operation in coordinator.records.operations()
        if host.name in operation.hosts and record.off_at
    )
    return any(
        state.created <= record.off_at <= (state.ended or inf)
        for state in states
        if state.id == record.switched_by or (state.status == "running" and state.kind in (POWER, FENCE))
    )


def _in_same_batch(other: HostRecord, host: HostRecord) -> bool:
    return other.name != host.name and other.reboot.step == host.reboot.step == "rebooting"


def _requested_reboot(coordinator: Coordinator, host: HostRecord, vanished: float) -> float | None:
    """Return the timeout of the reboot operation during which the host vanished, or None."""
    reboot = latest(coordinator, host.name, "reboot") if host.reboot.step == "rebooting" else None
    if reboot is None or (reboot.state.status != "running" and vanished > reboot.state.ended + SETTLE_S):
        return None
    return msgspec.convert(reboot.arguments, RebootArguments).timeout_s


def require_allowed(coordinator: Coordinator, host: HostRecord, verb: str) -> None:
    """Raise Refused if the settings or the host's record no longer allow an unattended operation to switch it."""
    if not coordinator.records.require_cluster().cluster.fencing.enabled:
        raise Refused(f"cannot {verb} {host.name}: fencing.enabled is no longer set")
    if refusal := excuse(coordinator, host):
        raise Refused(f"cannot {verb} {host.name}: {refusal.message}", refusal.hint)


async def require_gone(coordinator: Coordinator, name: str, *, cycle: bool = False) -> MissingHostEvidence:
    """Collect all evidence again, right before an unattended fence or power cycle switches a host off.

    Raises Refused if it no longer holds, and Unavailable while it is incomplete, as it is on a new leader.
    """
    host = coordinator.records.require_host(name)
    verb = "power cycle" if cycle else "fence"
    checks = await check(coordinator, host)
    ready = await read_node(coordinator, name)
    host = coordinator.records.require_host(name)
    require_allowed(coordinator, host, verb)
    if coordinator.sessions.session(name).connections:
        raise Refused(f"cannot {verb} {name}: its agent has connected")
    evidence = weigh(coordinator, host, census(coordinator), ready, checks)
    if cycle:  # the timeout has passed already, possibly under another leader
        evidence = replace(evidence, reboot_timeout_s=evidence.reboot_timeout_s and 0.0)
    decision = decide(evidence, switch_off=True)
    if isinstance(decision, PowerRefusal):
        error = Unavailable if decision.reason in ("JustElected", "NoEvidence") else Refused
        raise error(f"cannot {verb} {name}: {decision.message}", decision.hint)
    if decision == "hold" or cycle == (decision in ("fence", "fence-and-hold")):
        raise Refused(f"cannot {verb} {name}: the reason for its absence has changed")
    return evidence
