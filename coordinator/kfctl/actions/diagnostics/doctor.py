"""Collect the findings of `kfctl doctor` from the coordinator, and from the hosts if the coordinator is down."""

import time
from pathlib import Path

import click
from kubefort import findings
from kubefort.diagnosis.on_host import unhealthy
from kubefort.errors import KubefortError
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.hosts.spec import decode_stored
from kubefort.model.hosts.status import Condition
from kubefort.model.reports import fixes
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.health import MAX_CLOCK_SKEW_S, ClusterHealth, Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.text import duration
from kubefort.system import paths
from kubefort.system.process import CommandFailed, run

from kfctl.actions.diagnostics import local_causes
from kfctl.actions.hosts.missing_data import local_missing_data, with_local_missing_data
from kfctl.actions.recovery import cluster_view, full_etcd, leaderless, moved_hosts
from kfctl.api.client import connect
from kfctl.api.version_skew import findings_of
from kfctl.cli import contexts, hints
from kfctl.cli.host_options import require_found
from kfctl.local import damaged_files, expired_certificates, full_disks, probes
from kfctl.local.enrolment import lost_address, stored_spec
from kfctl.output.status import coverage

ELECTION_WAIT_S = 5.0
"""How long to wait for a leader before asking the hosts instead."""
JUST_NOW_S = 25
"""A connectivity check of at most this age is described as "just now"."""
_COORDINATOR_UNIT = "kubefort-coordinator.service"
_VIP_UNIT = "kubefort-vip.service"
_UNITS = (_COORDINATOR_UNIT, "kubefort-agent.service", _VIP_UNIT)
_UNIT_PROPERTIES = "UnitFileState,ActiveState,ConditionResult"


async def examine(
    config: Path, query: HostQuery = NO_HOSTS, *, redact: bool = False, quiet: bool = False
) -> tuple[Finding, ...]:
    """Return all findings. An unavailable coordinator is reported as a finding. `quiet` prints nothing."""
    try:
        async with connect(config, redact=redact, wait_s=ELECTION_WAIT_S) as client:
            asked_at = time.time()
            overview = await client.checked_overview(query, thorough=True)
            about_cluster = [*with_local_missing_data(findings_of(overview)), *overview.advice]
            about_cluster += _check_local_clock(overview, asked_at, answered_at=time.time())
            if not await client.bundles():
                about_cluster.append(findings.NO_BUNDLE.report())
    except KubefortError as error:
        about_cluster = await _examine_without_coordinator(error)
    else:
        require_found(overview)
        if not quiet:
            _print_coverage(overview)

    return hints.findings_with_cluster(local_causes.combine(about_cluster, about_host=await examine_host(config)))


async def _examine_without_coordinator(error: KubefortError) -> list[Finding]:
    """Ask the control-plane hosts, and check this host, to explain why the coordinator has failed with `error`."""
    view = await cluster_view.gather(await probes.local_state())
    if contexts.is_remote():
        return leaderless.diagnose(view, error)
    if new_addresses := moved_hosts.diagnose(view, await lost_address()):
        return [new_addresses]  # the fixes for its symptoms, such as a restore, would mislead
    problems = list(await full_etcd.diagnose(view))
    if problems and all(member.full for member in view.etcd or ()):
        return problems  # every member runs, so the alarm explains the missing leader and the unhealthy components
    problems += leaderless.diagnose(view, error, await _why_not_leading())
    has_quorum = not any(finding.reason == findings.ETCD_QUORUM_LOST.id for finding in problems)
    problems += await _check_disks_or_components(has_quorum=has_quorum)
    problems += await _check_address()
    return problems


async def examine_host(config: Path, *, components: bool = False) -> tuple[Finding, ...]:
    """Return the findings that need no coordinator. With `components`, also check this host's components."""
    if contexts.is_remote():
        return tuple(expired_certificates.operator_problems(config))
    unhealthy_components = await _check_disks_or_components() if components else []
    spec = stored_spec()
    problems = await full_disks.problems(spec.node.name if spec else None)
    problems += damaged_files.problems(spec, spec.node.name if spec else "HOST")
    problems += unhealthy_components
    problems += await _check_units()
    problems += expired_certificates.problems(spec, config)
    return tuple(problems)


def _print_coverage(overview: Overview) -> None:
    """Print how fresh the results of the health check are."""
    health = overview.health
    if health is None:
        return
    if health.max_age:
        click.echo(f"Checked {coverage(health)}.", err=True)
    if overview.cluster:
        click.echo(_describe_connectivity_check(health), err=True)


def _describe_connectivity_check(health: ClusterHealth) -> str:
    """Say how fresh the connectivity check is. A viewer, or a caller who asks too often, gets the last one."""
    if not health.with_pods:
        return "Connectivity was not checked with pods."
    when = f"{duration(health.pods_age)} ago" if health.pods_age > JUST_NOW_S else "just now"
    return f"Checked connectivity with pods on {health.with_pods} node(s) {when}."


def _check_local_clock(overview: Overview, asked_at: float, answered_at: float) -> list[Finding]:
    """Warn if the hosts and the coordinator agree on a time, but this machine does not: they may all be wrong.

    `asked_at` and `answered_at` are this machine's times before and after the coordinator made the overview.
    """
    if overview.time > answered_at + MAX_CLOCK_SKEW_S:
        difference = f"{duration(overview.time - answered_at)} ahead of"
    elif overview.time < asked_at - MAX_CLOCK_SKEW_S:
        difference = f"{duration(asked_at - overview.time)} behind"
    else:
        return []
    do_hosts_disagree = any(finding.reason == findings.CLOCK_SKEW.id for finding in overview.findings or ())
    if do_hosts_disagree and not any(_agrees_with_coordinator_clock(host) for host in overview.known_hosts):
        return []  # the findings about those hosts say it already
    todo = (fixes.by_hand("here and on the control-plane hosts; correct the clock that is wrong", "timedatectl"),)
    message = f"the cluster's clock is {difference} this machine's"
    return [findings.CLOCK_SKEW.report(message, fixes=todo, severity="warning")]


def _agrees_with_coordinator_clock(host: HostOverview) -> bool:
    if not host.connected or host.status is None or not host.status.facts.time:
        return False
    return abs(host.clock_ahead_s) <= MAX_CLOCK_SKEW_S


async def _check_disks_or_components(*, has_quorum: bool = True) -> list[Finding]:
    """Report this host's missing disks, or else its unhealthy components. Components wait for a missing disk."""
    if missing_disks := local_missing_data():
        return missing_disks
    return await _check_components(has_quorum=has_quorum)


async def _check_components(*, has_quorum: bool) -> list[Finding]:
    """Return the unhealthy components of this host, from `kubefort-agent health`, which needs no coordinator."""
    try:
        spec = decode_stored(paths.SPEC.read_bytes(), str(paths.SPEC))
        result = await run("kubefort-agent", "health", check=False, timeout=30)
        conditions = document.decode(result.stdout, tuple[Condition, ...], "the output of `kubefort-agent health`")
    except KubefortError, OSError:
        return []  # not a member, not root, or no agent: other findings report that
    problems = []
    for condition in conditions:
        is_symptom_of_lost_quorum = condition.name == "kube-apiserver" and not has_quorum
        if condition.ok or is_symptom_of_lost_quorum:
            continue
        run_mode = run_modes(spec).get(condition.name)
        problems.append(unhealthy(spec.node.name, condition, run_mode, now=0.0, connected=False, has_quorum=has_quorum))
    return problems


async def _why_not_leading() -> str:
    """Return a sentence with the status line of this host's coordinator if it is one of several, and otherwise ""."""
    if not leaderless.is_replica():
        return ""
    try:
        result = await run("systemctl", "show", _COORDINATOR_UNIT, "--property=StatusText", "--value", timeout=10)
    except CommandFailed:
        return ""
    status_line = result.stdout.strip()
    return f"the coordinator on this host says: {status_line}" if status_line else ""


async def _check_address() -> list[Finding]:
    """Report that this host no longer has its address, which may be why the coordinator is unavailable."""
    old_address = await lost_address()
    if not old_address:
        return []
    todo = (
        fixes.by_hand(
            "on the coordinator's host, if several hosts have new addresses", "kfctl", "address", "set", "--all"
        ),
        fixes.by_hand("on each other host, with the coordinator's address", "kfctl", "address", "reconnect", "ADDRESS"),
    )
    return [findings.ADDRESS_LOST.report(f"this host no longer has its address {old_address}", fixes=todo)]


async def _check_units() -> list[Finding]:
    """Report this host's Kubefort services that are enabled and meet their unit's condition, but are not running."""
    problems: list[Finding] = []
    for unit in _UNITS:
        try:
            result = await run("systemctl", "show", unit, f"--property={_UNIT_PROPERTIES}", check=False, timeout=10)
        except CommandFailed:
            return problems
        properties = dict(line.split("=", 1) for line in result.stdout.splitlines() if "=" in line)
        should_run = properties.get("UnitFileState") == "enabled" and properties.get("ConditionResult") != "no"
        if unit == _VIP_UNIT and stored_spec() is None:
            should_run = False  # ConditionResult is that of the last start, from before a reset or a hand-back
        state = properties.get("ActiveState")
        if should_run and state not in ("active", "activating"):
            spec = stored_spec()
            host = spec.node.name if spec else ""
            message = f"{unit} is not running on this host"
            todo = (fixes.journal(unit, host), fixes.run("systemctl", "start", unit, host=host))
            problems.append(findings.UNIT_NOT_RUNNING.report(message, f"the unit is {state}", fixes=todo, subject=unit))
    return problems
