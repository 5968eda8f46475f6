"""Collect the evidence about a missing host, for the controller and again for the operation that switches it off."""

import asyncio
import contextlib
from dataclasses import dataclass, replace
from datetime import datetime

import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import PowerReading

from kubefort_coordinator.core import feature
from kubefort_coordinator.core.clients.etcd.quorum import quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.power import switch as power
from kubefort_coordinator.features.power.decision import (
    INCOMPLETE_EVIDENCE,
    LEASE_STILL_S,
    SETTLE_S,
    MissingHostEvidence,
    decide,
)
from kubefort_coordinator.features.power.guards import FENCE, POWER
from kubefort_coordinator.features.power.memory import Absence, PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT
from kubefort_coordinator.lifecycle.hosts import etcd_members, witnesses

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
    """Count the connected and the missing hosts, and collect the boots of the connected ones."""
    missing = []
    boot_ids: list[str] = []
    connected = 0
    last_boot = 0.0
    coordinator_address = coordinator.records.settings().address
    for host in coordinator.hosts.members():
        session = coordinator.sessions.session(host.name)
        if not session.connections:
            is_off_on_purpose = bool(POWER_RECORD.of(host).off_by) or POWER_RECORD.of(host).announced == "shutdown"
            if not is_off_on_purpose:
                missing.append(host)
            continue

        connected += 1
        status = session.status
        if status is None or not status.boot_id:
            continue
        if host.address == coordinator_address:
            # Only the first few boot IDs are stored with a power-on, and this one must be among them.
            boot_ids.insert(0, status.boot_id)
        else:
            boot_ids.append(status.boot_id)
        if status.booted:
            # The uptime converts the time of the boot from the host's clock to the coordinator's.
            uptime_s = max(0.0, status.facts.time - status.booted)
            last_boot = max(last_boot, session.last_seen - uptime_s)
    return Census(missing=tuple(missing), connected=connected, boots=tuple(boot_ids), last_boot=last_boot)


def absence_of(coordinator: Coordinator, name: str) -> Absence:
    """Return what has been observed since the host last disconnected. The first call after that starts the record."""
    absences = coordinator.memory(PowerMemory).absences
    disconnected_at = coordinator.sessions.session(name).disconnected_at
    if name not in absences or absences[name].disconnected_at != disconnected_at:
        absences[name] = Absence(disconnected_at, since=coordinator.monotonic())
    return absences[name]


def vanished_at(coordinator: Coordinator, name: str) -> float:
    """Return when a disconnected host was last heard of, in seconds since 1970, or 0 if that is not known."""
    return coordinator.sessions.session(name).last_seen or absence_of(coordinator, name).renewed


def latest_operation(coordinator: Coordinator, name: str, *kinds: str) -> OperationRecord | None:
    """Return the newest operation of one of these kinds that affects a host."""
    for operation in reversed(coordinator.records.operations()):
        if operation.state.kind in kinds and name in operation.hosts:
            return operation
    return None


def switched_off(host: HostRecord, since: float) -> PowerRefusal | None:
    """Return why the host's record says to leave it as it is, or None. A pause counts if it ends after `since`."""
    power_on = f"run `kfctl node power on {host.name}`"
    is_revoked = not host.key_hashes
    if is_revoked:
        return PowerRefusal("Revoked", "its client certificate was revoked", f"run `kfctl node readmit {host.name}`")
    if LEFT_OUT.of(host):
        hint = f"if the restore has finished and the host may return, {power_on}"
        return PowerRefusal("BeforeRestore", "it has not connected since a restore", hint)
    record = POWER_RECORD.of(host)
    if record.off_by:
        return PowerRefusal("SwitchedOff", f"{record.off_by} switched it off", power_on)
    if record.announced == "shutdown":
        return PowerRefusal("SwitchedOff", "it was shut down", power_on)
    if host.paused_until > since:
        return PowerRefusal("Paused", "an operator has paused it", f"run `kfctl node unpause {host.name}`")
    return None


def held_off(name: str) -> PowerRefusal:
    """Return the refusal for a host that has had its one power-on, or is off for an unknown reason."""
    hint = f"check its console and hardware, then run `kfctl node power on {name}`"
    return PowerRefusal("HeldOff", "it failed again after it was powered on, or someone may have switched it off", hint)


def exemption(coordinator: Coordinator, host: HostRecord) -> PowerRefusal | None:
    """Return why a missing host is left alone whatever the evidence says, or None."""
    if coordinator.records.is_unconfirmed():
        message = "the coordinator was restored from a backup, and no operator has confirmed that"
        return PowerRefusal("Unconfirmed", message, "run `kfctl restore`")
    if coordinator.records.settings().address in (host.address, *host.previous_addresses):
        return PowerRefusal(
            "OwnHost", "it runs this coordinator", f"on {host.name}, run `systemctl status kubefort-agent`"
        )
    # A pause that was in force when the host vanished still counts: work on the hardware often takes longer.
    pause_counts_from = coordinator.clock()
    if vanished := vanished_at(coordinator, host.name):
        pause_counts_from = min(pause_counts_from, vanished)
    if refusal := switched_off(host, since=pause_counts_from):
        return refusal
    record = POWER_RECORD.of(host)
    if record.held_off and record.fence and record.fence.pods_gone:
        return held_off(host.name)
    return _operation_refusal(coordinator, host)


def _operation_refusal(coordinator: Coordinator, host: HostRecord) -> PowerRefusal | None:
    """Return a refusal if an operation explains the host's absence, or would be harmed by a power cut."""
    if host.leaving:
        return PowerRefusal("InOperation", "it is being reset")
    if host.left_behind:
        return PowerRefusal("InOperation", "the cluster has left its network")
    operation = latest_operation(coordinator, host.name, *_TAKES_HOST_AWAY)
    if operation and operation.state.status == "running":
        return PowerRefusal("InOperation", f"operation {operation.state.id} ({operation.state.title}) is changing it")
    if feature.absence(coordinator, host).reboot_step == "updating":
        reboot = latest_operation(coordinator, host.name, "reboot")
        if reboot and reboot.state.status != "aborted":
            hint = f"check its console; if no update is running, run `kfctl operation abort {reboot.state.id}`"
            return PowerRefusal("InOperation", f"operation {reboot.state.id} is updating its packages", hint)
    return None


@dataclass(frozen=True)
class SlowChecks:
    """The results of the checks that take seconds. The defaults mean "not checked". See MissingHostEvidence."""

    testimony: witnesses.Testimony | None = None
    power: PowerReading | None = None
    quorum_checked: bool = False
    quorum_blocker: str | None = None


async def check(coordinator: Coordinator, host: HostRecord, *, bmc_only: bool = False) -> SlowChecks:
    """Read the host's BMC and, at the same time, have it probed and ask etcd."""
    if bmc_only:
        return SlowChecks(power=await _read_bmc(coordinator, host))
    testimony, reading, quorum_blocker = await asyncio.gather(
        witnesses.probe(coordinator, host), _read_bmc(coordinator, host), _quorum_blocker(coordinator, host)
    )
    if testimony.life == "alive":
        absence_of(coordinator, host.name).alive_at = coordinator.monotonic()
    return SlowChecks(testimony=testimony, power=reading, quorum_checked=True, quorum_blocker=quorum_blocker)


async def _read_bmc(coordinator: Coordinator, host: HostRecord) -> PowerReading:
    """Read the host's BMC, and note in the host's Absence what the reading says about a power loss or a boot.

    A BMC that is unreachable is taken to have lost power together with its host. The Absence gets:

    - `lost_power`, from then until the BMC shows the host on;
    - `bmc_returned`, when such a BMC answers again;
    - `powered_at`, when the host is seen to have come on, so that it gets time to boot.
    """
    absence = absence_of(coordinator, host.name)
    # A login that was recently refused is not repeated, because many BMCs lock the account.
    reading = power.refused_login(coordinator, host)
    if reading is None:
        reading = await power.read(coordinator, host)
    is_unreachable = reading.failure == "unreachable"
    if reading.failure and not is_unreachable:
        # Any other failure says nothing about the power. It can come from a BMC that is still starting.
        return reading

    previous = absence.power
    absence.power = reading
    was_unreachable = previous is not None and previous.failure == "unreachable"
    was_off = previous is not None and previous.host_state == "off"
    is_on = reading.host_state == "on"

    if was_unreachable and not is_unreachable:
        absence.bmc_returned = True
    if is_unreachable:
        absence.lost_power = True
    elif is_on:
        absence.lost_power = False

    # A host gets one unattended power-on, and is kept off if it fails again. Its boot after a power loss must not look
    # like that second failure.
    boots_after_power_loss = was_unreachable and bool(POWER_RECORD.of(host).powered_on_at)
    if is_on and (was_off or boots_after_power_loss):
        absence.powered_at = coordinator.monotonic()
        absence.bmc_returned = False
    return reading


async def _quorum_blocker(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return why etcd has no quorum without the host, or None. The host's member is not asked: that would time out."""
    if host.etcd is None:
        return None
    other_hosts = [member for member in coordinator.hosts.control_planes("etcd") if member.name != host.name]
    if not other_hosts:
        return "it has the only etcd member"
    try:
        async with coordinator.etcd(*other_hosts) as etcd:
            members = await etcd_members.list_members(etcd, coordinator.records)
            voters = [member for member in members if not member.is_learner]
            host_member = etcd_members.member_of(voters, host)
            other_voters = [voter for voter in voters if voter is not host_member]
            health = await etcd_members.member_health(etcd, other_voters)
    except KubefortError as error:
        return f"the other etcd members do not answer ({error.message})"

    healthy = sum(member.healthy for member in health)
    needed = quorum(len(voters))
    if healthy < needed:
        return f"{healthy} other etcd members are healthy, and quorum needs {needed}"
    return None


async def read_node(coordinator: Coordinator, name: str) -> str | None:
    """Return the status of the node's Ready condition, or None if the Node or its lease cannot be read.

    This also notes the kubelet's lease in the host's Absence, with the time at which it was first seen to have
    that value.
    """
    kubernetes = coordinator.kubernetes()
    absence = absence_of(coordinator, name)
    try:
        node = await kubernetes.get("Node", name)
        lease = await kubernetes.get("Lease", name, "kube-node-lease", "coordination.k8s.io/v1")
    except KubefortError:
        return None
    if node is None or lease is None:
        return None
    renew_time = lease.get("spec", {}).get("renewTime")
    if not renew_time:
        return None

    if renew_time != absence.lease:
        is_first_reading = absence.lease is None
        absence.lease_changed = not is_first_reading
        absence.lease = renew_time
        absence.lease_seen_at = coordinator.monotonic()
        with contextlib.suppress(ValueError):
            absence.renewed = datetime.fromisoformat(renew_time).timestamp()

    conditions = node.get("status", {}).get("conditions") or ()
    for condition in conditions:
        if condition.get("type") == "Ready":
            return str(condition.get("status"))
    return None


def weigh(
    coordinator: Coordinator, host: HostRecord, hosts: Census, ready: str | None, checks: SlowChecks
) -> MissingHostEvidence:
    """Combine what has been observed with the records. `ready` is the result of `read_node`.

    This makes no request and decides nothing. MissingHostEvidence describes each field, and `decide` applies the
    rules.
    """
    cluster = coordinator.records.require_cluster().cluster
    absence = absence_of(coordinator, host.name)
    now = coordinator.monotonic()
    power_record = POWER_RECORD.of(host)
    boot_timeout_s = cluster.reboot_schedule.reboot_timeout_minutes * 60.0
    on_at = _last_power_on(coordinator, host, checks.power)
    reboot_timeout_s = _reboot_timeout(coordinator, host, on_at, boot_timeout_s)

    missing = hosts.missing
    if reboot_timeout_s:
        # The hosts that reboot together with this one are expected to be away.
        missing = tuple(missing_host for missing_host in missing if not _reboots_with(coordinator, missing_host, host))
    lease_still_s = now - absence.lease_seen_at if absence.lease else 0.0

    evidence = MissingHostEvidence(
        host=host.name,
        missing_s=now - absence.since,
        leading_s=coordinator.timers.elapsed("serving", ""),
        missing=tuple(missing_host.name for missing_host in missing),
        max_missing=cluster.fencing.max_missing,
        connected=hosts.connected,
        boot_timeout_s=boot_timeout_s,
        quorum_checked=checks.quorum_checked,
        quorum_blocker=checks.quorum_blocker,
        ready=ready,
        lease_still_s=lease_still_s,
        lease_renewed=absence.lease_changed and lease_still_s < LEASE_STILL_S,
        power=checks.power,
        started_s=_since_possible_boot(coordinator, host, hosts, on_at, boot_timeout_s),
        power_on_used=_has_used_power_on(coordinator, host, hosts, on_at),
        has_reason_to_be_off=_has_reason_to_be_off(coordinator, host),
        # `lost_power` is False only if the BMC has shown the host on. None means that it has shown nothing.
        was_on=absence.lost_power is False or power_record.held_off,
        pods_remain=power_record.fence is not None and not power_record.fence.pods_gone,
        reboot_timeout_s=reboot_timeout_s,
    )
    return _with_probe_result(evidence, checks.testimony, absence, now)


def _with_probe_result(
    evidence: MissingHostEvidence, testimony: witnesses.Testimony | None, absence: Absence, now: float
) -> MissingHostEvidence:
    """Add what the probes found. A recent answer still counts, because an overloaded host answers only some."""
    answers_now = testimony is not None and testimony.life == "alive"
    answered_recently = absence.alive_at is not None and now - absence.alive_at < SETTLE_S
    if answered_recently and not answers_now:
        return replace(evidence, life="alive", witnesses=f"less than {SETTLE_S:.0f} s ago")
    if testimony is None:
        return evidence
    return replace(evidence, life=testimony.life, witnesses=str(testimony))


def _last_power_on(coordinator: Coordinator, host: HostRecord, reading: PowerReading | None) -> float:
    """Return when Kubefort last powered the host on, in seconds since 1970, or 0 if it never did.

    `on_at` is stored after the BMC has answered, and `powered_on_at` before an unattended attempt. A BMC can obey
    although its answer is lost, so the attempt counts too, unless the host is off and has not been heard of since.
    """
    record = POWER_RECORD.of(host)
    was_heard_since_attempt = vanished_at(coordinator, host.name) > record.powered_on_at
    is_off = reading is not None and reading.host_state == "off"
    if is_off and not was_heard_since_attempt:
        return record.on_at
    return max(record.on_at, record.powered_on_at)


def _since_possible_boot(
    coordinator: Coordinator, host: HostRecord, hosts: Census, on_at: float, boot_timeout_s: float
) -> float | None:
    """Return the seconds since the latest sign that the missing host has begun to boot, or None if there is none.

    `on_at` is the result of `_last_power_on`. Notes the first boot of another host in the host's Absence.
    """
    absence = absence_of(coordinator, host.name)
    vanished = vanished_at(coordinator, host.name)

    # If another host has booted since this one vanished, both may have lost power, and this one is only slower.
    has_noted_a_boot = absence.first_boot > vanished
    if hosts.last_boot > vanished and not has_noted_a_boot:
        absence.first_boot = hosts.last_boot
    # Boots count for one timeout after the first, or a host that keeps rebooting would protect this one forever.
    other_host_booted_at = min(hosts.last_boot, absence.first_boot + boot_timeout_s)

    ages_s = []
    for started_at in (on_at, other_host_booted_at):
        if started_at > vanished:
            ages_s.append(coordinator.clock() - started_at)
    if absence.powered_at is not None:
        ages_s.append(coordinator.monotonic() - absence.powered_at)
    return min(ages_s, default=None)


def _has_used_power_on(coordinator: Coordinator, host: HostRecord, hosts: Census, on_at: float) -> bool:
    """Return whether the host has had its one unattended power-on. `on_at` is the result of `_last_power_on`."""
    record = POWER_RECORD.of(host)
    if record.held_off:
        return True
    attempt_is_recent = record.powered_on_at > coordinator.clock() - LAPSE_S
    attempt_took_effect = record.powered_on_at <= on_at
    if not (attempt_is_recent and attempt_took_effect):
        return False

    # A loss of power is not the host's fault, so the host gets another power-on after it.
    has_boots_to_compare = bool(record.running_boots) and bool(hosts.boots)
    cluster_was_down = has_boots_to_compare and set(record.running_boots).isdisjoint(hosts.boots)
    # The host must have run in between, because a fault can also reset the BMC at every power-on.
    ran_since_power_on = vanished_at(coordinator, host.name) > on_at
    host_lost_power = absence_of(coordinator, host.name).bmc_returned and ran_since_power_on
    return not cluster_was_down and not host_lost_power


def _has_reason_to_be_off(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether the host lost power or Kubefort switched it off. A host that is held off never counts."""
    if POWER_RECORD.of(host).held_off:
        return False
    lost_power = absence_of(coordinator, host.name).lost_power
    if lost_power is None:
        # The BMC has shown nothing either way.
        lost_power = _vanished_in_outage(coordinator, host)
    return lost_power or _was_switched_off(coordinator, host)


def _vanished_in_outage(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether the coordinator's host has recently had an outage, and this host has not connected since."""
    outage_at = coordinator.memory(PowerMemory).outage_at
    if outage_at is None or coordinator.monotonic() - outage_at >= OUTAGE_S:
        return False
    if coordinator.sessions.session(host.name).last_seen:
        return False
    # An operator may have switched the host off during a pause, even if that has expired by now.
    return host.paused_until <= vanished_at(coordinator, host.name)


def _was_switched_off(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether the operation that last asked for the host to be off has seen it off, or is still running.

    That operation is the one that ran at `off_at`, the time of the request. `switched_by` names the last
    operation that saw the host off.
    """
    record = POWER_RECORD.of(host)
    if not record.off_at:
        return False
    for operation in coordinator.records.operations():
        state = operation.state
        if host.name not in operation.hosts:
            continue
        has_seen_it_off = state.id == record.switched_by
        is_switching = state.status == "running" and state.kind in (POWER, FENCE)
        # `ended` is 0 while the operation runs.
        made_the_request = state.created <= record.off_at and (not state.ended or record.off_at <= state.ended)
        if made_the_request and (has_seen_it_off or is_switching):
            return True
    return False


def _reboots_with(coordinator: Coordinator, other_host: HostRecord, host: HostRecord) -> bool:
    """Return whether a reboot operation is rebooting two different hosts at the same time."""
    steps = {feature.absence(coordinator, candidate).reboot_step for candidate in (host, other_host)}
    return other_host.name != host.name and steps == {"rebooting"}


def _reboot_timeout(coordinator: Coordinator, host: HostRecord, on_at: float, boot_timeout_s: float) -> float | None:
    """Return the time that the host has for the reboot in which it vanished, or None if it is not in one."""
    vanished = vanished_at(coordinator, host.name)
    if on_at > vanished:
        # A power cycle has ended the reboot.
        return None
    if timeout_s := _timeout_of_reboot_operation(coordinator, host, vanished):
        return timeout_s
    if POWER_RECORD.of(host).announced == "reboot":
        return boot_timeout_s
    return None


def _timeout_of_reboot_operation(coordinator: Coordinator, host: HostRecord, vanished: float) -> float | None:
    """Return the timeout of the reboot operation during which the host vanished, or None."""
    if feature.absence(coordinator, host).reboot_step != "rebooting":
        return None
    reboot = latest_operation(coordinator, host.name, "reboot")
    if reboot is None:
        return None
    vanished_after_operation = reboot.state.status != "running" and vanished > reboot.state.ended + SETTLE_S
    if vanished_after_operation:
        return None
    return msgspec.convert(reboot.arguments, RebootArguments).timeout_s


def require_allowed(coordinator: Coordinator, host: HostRecord, verb: str) -> None:
    """Raise Refused if the settings or the host's record no longer allow an unattended operation to switch it."""
    if not coordinator.records.require_cluster().cluster.fencing.enabled:
        raise Refused(f"cannot {verb} {host.name}: fencing.enabled is no longer set")
    if refusal := exemption(coordinator, host):
        raise Refused(f"cannot {verb} {host.name}: {refusal.message}", refusal.hint)


async def require_gone(coordinator: Coordinator, name: str, *, cycle: bool = False) -> MissingHostEvidence:
    """Collect all evidence again, right before an unattended fence or power cycle switches a host off.

    Raises Refused if it no longer holds, and Unavailable while it is incomplete, as it is on a new leader.
    """
    host = coordinator.records.require_host(name)
    verb = "power cycle" if cycle else "fence"
    checks = await check(coordinator, host)
    ready = await read_node(coordinator, name)
    host = coordinator.records.require_host(name)  # the record may have changed during the checks
    require_allowed(coordinator, host, verb)
    if coordinator.sessions.session(name).connections:
        raise Refused(f"cannot {verb} {name}: its agent has connected")
    evidence = weigh(coordinator, host, census(coordinator), ready, checks)
    if cycle and evidence.reboot_timeout_s is not None:
        # The timeout has passed already, possibly under another leader.
        evidence = replace(evidence, reboot_timeout_s=0.0)
    decision = decide(evidence, switch_off=True)
    if isinstance(decision, PowerRefusal):
        message = f"cannot {verb} {name}: {decision.message}"
        if decision.reason in INCOMPLETE_EVIDENCE:
            raise Unavailable(message, decision.hint)
        raise Refused(message, decision.hint)

    expected_actions = ("cycle", "power-on") if cycle else ("fence", "fence-and-hold")
    if decision not in expected_actions:
        raise Refused(f"cannot {verb} {name}: the reason for its absence has changed")
    return evidence
