"""Collect the findings of `kfctl doctor` from the coordinator, and from the hosts if the coordinator is down."""

from __future__ import annotations

import datetime
import shlex
import time
from pathlib import Path

import click
from kubefort import findings
from kubefort.diagnosis.cluster import diagnose
from kubefort.diagnosis.hosts import MAX_CLOCK_SKEW_S, clock_ahead, unhealthy
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.reports import fixes
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.text import duration
from kubefort.pki.identity import Identity
from kubefort.system import paths
from kubefort.system.process import CommandFailed, run

from kfctl.actions.hosts.missing_data import local_missing_data, with_local_missing_data
from kfctl.actions.recovery import cluster_view, leaderless
from kfctl.api import credentials
from kfctl.api.client import connect
from kfctl.cli.host_options import require_found
from kfctl.local import damaged_files, probes
from kfctl.local.enrolment import check_valid, lost_address, stored_spec
from kfctl.output.status import coverage

ELECTION_WAIT_S = 5.0
JUST_NOW_S = 25
_UNITS = ("kubefort-coordinator.service", "kubefort-agent.service", "kubefort-vip.service")
_PROPERTIES = "UnitFileState,ActiveState,ConditionResult"


async def examine(
    config: Path, query: HostQuery = NO_HOSTS, *, redact: bool = False, quiet: bool = False
) -> tuple[Finding, ...]:
    """Return all findings. An unavailable coordinator is reported as a finding. `quiet` prints nothing."""
    try:
        async with connect(config, redact=redact, wait_s=ELECTION_WAIT_S) as client:
            asked = time.time()
            overview = await client.checked_overview(query, thorough=True)
            found = [
                *with_local_missing_data(diagnose(overview, advice=True)),
                *_own_clock(overview, asked, time.time()),
            ]
            if not await client.bundles():
                found.append(findings.NO_BUNDLE.report())
    except KubefortError as error:
        view = await cluster_view.gather(await probes.own_state())
        found = leaderless.diagnose(view, error, await _why_not_leading())
        has_quorum = not any(each.reason == findings.ETCD_QUORUM_LOST.id for each in found)
        found += (*(local_missing_data() or await _components(has_quorum=has_quorum)), *await _own_address())
    else:
        require_found(overview)
        if overview.health and overview.health.max_age and not quiet:
            click.echo(f"Checked {coverage(overview.health)}.", err=True)
        if overview.health and overview.cluster and not quiet:
            click.echo(_with_pods(overview.health), err=True)
    local = await examine_host(config)
    damage = [each for each in local if each.reason == findings.FILE_DAMAGED.id]  # it may be the cause of all others
    return (*damage, *found, *(each for each in local if each not in damage))


async def examine_host(config: Path, *, components: bool = False) -> tuple[Finding, ...]:
    """Return the findings that need no coordinator. With `components`, also check this host's components."""
    found = (local_missing_data() or await _components()) if components else []
    spec = stored_spec()
    damage = damaged_files.problems(spec, spec.node.name if spec else "HOST")
    return (*damage, *found, *await _services(), *_host_certificate(), *_operator_certificate(config))


def _with_pods(health: ClusterHealth) -> str:
    """Say how fresh the connectivity check is. A viewer, or a caller who asks too often, gets the last one."""
    if not health.with_pods:
        return "Connectivity was not checked with pods."
    when = f"{duration(health.pods_age)} ago" if health.pods_age > JUST_NOW_S else "just now"
    return f"Checked connectivity with pods on {health.with_pods} node(s) {when}."


def _own_clock(overview: Overview, asked: float, answered: float) -> list[Finding]:
    """Compare this machine's clock with a time on which hosts and the coordinator agree: they may all be wrong."""
    ahead = overview.time - min(max(overview.time, asked), answered)
    timed = (host for host in overview.known_hosts if host.connected and host.status and host.status.facts.time)
    if abs(ahead) <= MAX_CLOCK_SKEW_S or not any(abs(clock_ahead(host)) <= MAX_CLOCK_SKEW_S for host in timed):
        return []
    what = f"the cluster's clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} this machine's"
    todo = (fixes.by_hand("here and on the control-plane hosts; correct the clock that is wrong", "timedatectl"),)
    return [findings.CLOCK_SKEW.report(what, fixes=todo, severity="warning")]


async def _components(*, has_quorum: bool = True) -> list[Finding]:
    """Return the unhealthy components of this host, from `kubefort-agent health`, which needs no coordinator.

    Without a quorum, no API server is healthy, and no etcd member can be rebuilt.
    """
    try:
        spec = document.decode(paths.SPEC.read_bytes(), NodeSpec, str(paths.SPEC))
        result = await run("kubefort-agent", "health", check=False, timeout=30)
        conditions = document.decode(result.stdout, tuple[Condition, ...], "the output of `kubefort-agent health`")
    except (KubefortError, OSError):
        return []  # not a member, not root, or no agent: other findings report that
    found = (
        unhealthy(
            spec.node.name,
            condition,
            run_modes(spec).get(condition.name, ""),
            0.0,
            connected=False,
            has_quorum=has_quorum,
        )
        for condition in conditions
        if not condition.ok
    )
    return [each for each in found if has_quorum or each.subject != "kube-apiserver"]


async def _why_not_leading() -> str:
    """Quote the status line of this host's coordinator, if it is one of several."""
    if not leaderless.is_replica():
        return ""
    try:
        result = await run("systemctl", "show", _UNITS[0], "--property=StatusText", "--value", timeout=10)
    except CommandFailed:
        return ""
    return result.stdout.strip() and f"the coordinator on this host says: {result.stdout.strip()}"


async def _own_address() -> list[Finding]:
    """Report that this host no longer has its address, which may be why the coordinator is unavailable."""
    if not (old := await lost_address()):
        return []
    todo = (
        fixes.by_hand(
            "on the coordinator's host, if all hosts were moved to another network", "kfctl", "address", "relocate"
        ),
        fixes.by_hand("on each other host, with the coordinator's address", "kfctl", "address", "reconnect", "ADDRESS"),
    )
    return [findings.ADDRESS_LOST.report(f"this host no longer has its address {old}", fixes=todo)]


async def _services() -> list[Finding]:
    """Report this host's Kubefort services that are enabled and meet their unit's condition, but are not running."""
    found: list[Finding] = []
    for unit in _UNITS:
        try:
            result = await run("systemctl", "show", unit, f"--property={_PROPERTIES}", check=False, timeout=10)
        except CommandFailed:
            return found
        state = dict(line.split("=", 1) for line in result.stdout.splitlines() if "=" in line)
        wanted = state.get("UnitFileState") == "enabled" and state.get("ConditionResult") != "no"
        if wanted and state.get("ActiveState") not in ("active", "activating"):
            what = f"{unit} is not running on this host"
            why = f"the unit is {state.get('ActiveState')}"
            host = spec.node.name if (spec := stored_spec()) else ""
            todo = (fixes.journal(unit, host), fixes.run("systemctl", "start", unit, host=host))
            found.append(findings.UNIT_NOT_RUNNING.report(what, why, fixes=todo, subject=unit))
    return found


def _host_certificate() -> list[Finding]:
    """Report this host's client certificate if it has expired."""
    try:
        check_valid(Identity.load(paths.IDENTITY))
    except Refused as error:
        return [findings.IDENTITY_INVALID.report(error.message, fixes=(fixes.by_hand(error.hint),))]
    except (KubefortError, OSError):
        return []  # not a member, or not root
    return []


def _operator_certificate(config: Path) -> list[Finding]:
    """Report the operator certificate if it expires within 14 days."""
    try:
        expires = credentials.load(config).identity.expires
    except KubefortError:
        return []
    remaining = expires - datetime.datetime.now(datetime.timezone.utc)
    if not datetime.timedelta() < remaining <= datetime.timedelta(days=14):
        return []
    what = "the operator certificate expires soon"
    why = f"it is valid until {expires:%Y-%m-%d %H:%M} UTC"
    line = fixes.script(f"rm {shlex.quote(str(config))} && kfctl init")
    todo = (fixes.by_hand("as root on a host that runs a coordinator", *line, destructive=True),)
    return [findings.OPERATOR_CERTIFICATE_EXPIRING.report(what, why, fixes=todo)]
