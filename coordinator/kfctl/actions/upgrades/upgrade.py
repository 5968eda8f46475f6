"""The requests and the output of `kfctl upgrade`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import click
import msgspec
from click.core import ParameterSource
from kubefort.diagnosis.releases import problems as outdated_releases
from kubefort.errors import Refused
from kubefort.kubeadm import upgrades as rules
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    EtcdStep,
    Loss,
    OperationState,
    PhaseState,
    Plan,
    UpgradableComponent,
    UpgradeArguments,
    UpgradePlanArguments,
    etcd_questions,
)
from kubefort.model.releases import outdated
from kubefort.model.reports.fleet import BRIEF_HOSTS, NO_HOSTS
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.text import printable_lines
from kubefort.model.versions import Version, parse
from msgspec.structs import replace

from kfctl.actions.operation import ask_once, assume_yes, follow_queue, perform, preview, try_dry_run
from kfctl.actions.upgrades.bundles import add as add_bundle
from kfctl.actions.upgrades.bundles import require_download_allowed, use_proxy_of
from kfctl.actions.upgrades.upgrade_target import UpgradeTarget, choose, newer_releases, steps_of_etcd
from kfctl.api.client import Client, connect
from kfctl.bundle.patches import Patches
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.output import losses
from kfctl.output.formatting import clock, columns, duration, echo_json, elapsed
from kfctl.output.progress import reporter

U = TypeVar("U", bound=UpgradeArguments)

KINDS = ("upgrade", "upgrade-component")
MAX_ROWS = 100
"""A plan with more hosts groups them, and a plan with more steps omits those in the middle."""
_MIDDLE = slice(40, -5)
SYMBOLS = {"pending": "·", "running": "▶", "done": "✔", "failed": "✘"}


def members(overview: Overview) -> list[HostOverview]:
    """Return the hosts that an upgrade applies to."""
    return [host for host in overview.hosts if host.stage == "node"]


def _newest(overview: Overview) -> OperationState | None:
    """Return the upgrade that is running, or else the one that started last. Queued upgrades have not started."""
    upgrades = [
        operation for operation in overview.operations if operation.kind in KINDS and operation.status != "queued"
    ]
    succeeded = {upgrade.id for upgrade in upgrades if upgrade.status == "succeeded"}
    due = [upgrade for upgrade in upgrades if upgrade.phases or not upgrade.after or upgrade.after in succeeded]
    return max(due, key=lambda each: (each.status == "running", each.created), default=None)


def newest(overview: Overview) -> OperationState:
    """Return the newest upgrade. Raises Refused if there is none."""
    operation = _newest(overview)
    if operation is None:
        raise Refused("no upgrade found", "run `kfctl upgrade apply VERSION` to start one")
    return operation


def targets(current: Version, bundles: list[str]) -> list[tuple[str, str]]:
    """Return (version, blocker) for each bundle newer than the cluster. The blocker is "" if the upgrade is allowed."""
    newer = sorted((parse(bundle) for bundle in bundles), key=rules.sort_key)
    return [
        (str(each), rules.blocker(current, each) or "")
        for each in newer
        if rules.sort_key(each) > rules.sort_key(current)
    ]


async def _may_change_etcd(client: Client, request: UpgradeArguments, *, multi_minor: bool) -> bool:
    """Return whether this is an allowed upgrade whose bundles can bring another version of etcd."""
    etcd = {bundle.kubernetes_version: bundle.etcd_version for bundle in await client.bundles()}
    if (
        request.rollback
        or len(set(etcd.values())) < 2
        or (cluster := (await client.overview(NO_HOSTS)).cluster) is None
    ):
        return False
    old = cluster.kubernetes_version
    new = request.version
    return multi_minor or (etcd.get(old) != etcd.get(new) and not rules.blocker(parse(old), parse(new)))


async def _start(
    client: Client,
    request: UpgradeArguments,
    *,
    multi_minor: bool = False,
    dry_run: bool = False,
    yes: bool = False,
    repeat_warnings: bool = False,
) -> Plan:
    """Request the upgrade, and return its operations. The first has the warnings about all of them.

    Ask once about the steps of etcd and the losses, or with `yes` only print them. Raises Refused if the answer is no.
    The result leaves out the warnings that were printed on standard error, unless `repeat_warnings` is set.
    """
    needs_plan = await _may_change_etcd(client, request, multi_minor=multi_minor) or multi_minor
    is_admin = not (await client.overview(NO_HOSTS)).redacted

    async def send(request: UpgradeArguments, dry_run: bool, confirmed: tuple[str, ...] = ()) -> Plan:
        if not is_admin:
            request = _keeping_data(request)
        if not needs_plan:
            return Plan((await client.start("upgrade", request, dry_run),))
        planned = UpgradePlanArguments(**msgspec.structs.asdict(request), confirmed=confirmed, yes=yes)
        plan = await client.start_plan("multi-minor-upgrade", planned, dry_run)
        first, *later = plan.operations
        warnings = (*(warning for operation in plan.operations for warning in operation.warnings), *plan.warnings)
        return replace(plan, operations=(replace(first, warnings=tuple(dict.fromkeys(warnings))), *later))

    if dry_run:
        return await send(request, dry_run)
    shown = await try_dry_run(send(request, True), yes=yes) or Plan()
    warnings = shown.operations[0].warnings if shown.operations else ()
    lost = _confirmable(shown, is_admin=is_admin)
    of_etcd = etcd_questions(shown.etcd_steps)
    prints_plan = yes or bool(of_etcd or lost)
    if prints_plan:
        for warning in warnings:
            _note(f"Warning: {warning}.")
    if yes:
        request = assume_yes(request, lost)
    elif of_etcd or lost:
        if of_etcd:
            _note(_etcd_section(shown.etcd_steps))
        what = f"{'Roll back' if request.rollback else 'Upgrade'} to {request.version}"
        request = ask_once(request, f"{what}, with these steps of etcd?" if of_etcd else f"{what}?", lost)
    plan = await send(request, False, () if yes else of_etcd)
    first, *later = plan.operations
    new = tuple(each for each in first.warnings if each not in warnings)
    unreported = new if prints_plan and not repeat_warnings else warnings + new
    return replace(plan, operations=(replace(first, warnings=unreported), *later))


def _confirmable(plan: Plan, *, is_admin: bool) -> tuple[Loss, ...]:
    """Return the losses to ask about. Raises Refused if there are some that the caller's role cannot confirm.

    An upgrade also drains the trusted hosts, whose data only an admin may delete.
    """
    lost = losses.of(plan.operations)
    if is_admin:
        return lost
    # A drain causes no loss of the kind "data", and "downtime" deletes nothing.
    confirmable = tuple(loss for loss in lost if loss.kind in ("data", "downtime"))
    others = [loss for loss in lost if loss not in confirmable]
    for section in losses.sections(others):
        _note(section)
    if any(loss.kind != "unchecked" for loss in others):
        raise Refused(
            "cannot start the upgrade: you need the role admin to confirm these losses",
            "nothing was changed; ask an admin to run the command",
        )
    return confirmable


def _keeping_data(request: U) -> U:
    """Return the request without the consent to delete emptyDir data, which needs the role admin in an upgrade."""
    return replace(request, drain=replace(request.drain, confirmed=False))


def _etcd_section(steps: Sequence[EtcdStep]) -> str:
    return "\n  ".join(("The upgrade changes the version of etcd:", *map(str, steps)))


async def show_choices(config: Path, sources: Sources, output: Output) -> bool:
    """Print the newer bundles and releases. Return whether there is such a bundle."""
    async with connect(config) as client:
        overview = await client.overview(NO_HOSTS)
        bundles = [bundle.kubernetes_version for bundle in await client.bundles()]
    if overview.cluster is None:
        raise Refused("no cluster exists yet", "run `kfctl init` to create one")
    current = overview.cluster.kubernetes_version
    warnings = ["; ".join(filter(None, (each.message, each.detail))) for each in outdated_releases(overview)]
    use_proxy_of(overview.cluster)
    choices = targets(parse(current), bundles)
    releases = newer_releases(current, Patches(sources, _note))
    if output == "json":
        rows = [{"version": version, "blocker": why} for version, why in choices]
        echo_json({"current": current, "targets": rows, "newerReleases": releases, "warnings": warnings})
        return bool(choices)
    click.echo(f"The cluster is at {current}.")
    click.echo("\nBundles on the coordinator:" if choices else "\nThe coordinator has no bundle of a newer version.")
    for choice, why in choices:
        click.echo(f"  {choice}: " + (why or f"kfctl upgrade plan {choice}"))
    click.echo("\nNewer releases:" if releases else "\nNo newer release is known.")
    for release in releases:
        kind = "newest patch" if parse(release).minor == parse(current).minor else "next minor version"
        click.echo(f"  {release} ({kind}): kfctl upgrade apply {release}")
    if set(releases) - set(bundles):
        click.echo(
            "trustedKeys is set, so pass a signed bundle with --bundle."
            if overview.cluster.trusted_keys
            else "As root on the coordinator's host, that command downloads the bundle. Otherwise, pass --bundle."
        )
    for warning in warnings:
        click.echo(f"\nWarning: {warning}.")
    return bool(choices)


def _note(text: str) -> None:
    click.echo(text, err=True)


async def show_plan(
    config: Path,
    wanted: str,
    options: UpgradeArguments,
    sources: Sources,
    output: Output,
    directories: tuple[Path, ...] = (),
    *,
    multi_minor: bool = False,
) -> bool:
    """Print the upgrade plan and return whether there is work to do. With several minors, list the first's steps."""
    async with connect(config) as client:
        target = await choose(client, wanted, sources, _note, directories, multi_minor=multi_minor)
        overview = await client.overview(BRIEF_HOSTS)
        current = target.cluster.kubernetes_version
        if {target.version} == {current, *(host.kubernetes_version for host in members(overview))}:
            if output == "json":
                echo_json({"hosts": [], "phases": [], "etcdSteps": [], "warnings": [], "losses": []})
            else:
                click.echo(f"The cluster is already at {current}. Nothing to do.")
            return False
        request = replace(options, version=target.version)
        etcd_steps = [] if target.downloads else await steps_of_etcd(client, target)
        if target.downloads or any(step.missing for step in etcd_steps):
            plan = _download_plan(target, etcd_steps)
            print_plan(overview, request, plan, output, multi_minor=multi_minor)
            return True
        plan = await _start(client, request, multi_minor=multi_minor, dry_run=True)
        overview = await _with_all_phases(client, overview)
    print_plan(overview, request, plan, output, multi_minor=multi_minor and len(plan.operations) > 1)
    return True


def _download_plan(target: UpgradeTarget, etcd_steps: Sequence[EtcdStep]) -> Plan:
    """Return the steps and warnings that are known without the bundles, which the coordinator needs for a dry run."""
    require_download_allowed(replace(target.cluster, kubernetes_version=target.version))
    missing = [step for step in etcd_steps if step.missing]
    steps = [PhaseState("download", f"Download Kubernetes {download}") for download in target.downloads]
    steps += (PhaseState("download", f"Download etcd {each.new}, as bundle {each.bundle}") for each in missing)
    first = f"{missing[0].bundle} --etcd {missing[0].new}" if missing else target.downloads[0]
    unchecked = (
        "the upgrade can be checked only with its bundle; to see its steps and warnings first, run "
        f"`kfctl bundle create {first}` and `kfctl bundle add`"
    )
    warnings = tuple(filter(None, (outdated.warning("Kubernetes", target.version), unchecked)))
    title = f"Upgrade to {target.version}"
    steps += [PhaseState("upgrade-component", f"Upgrade etcd to {step.new}") for step in etcd_steps if step.is_separate]
    steps.append(PhaseState("upgrade", title))
    operation = OperationState("", "upgrade", title, "queued", tuple(steps), warnings=warnings)
    return Plan((operation,), etcd_steps=tuple(etcd_steps))


def print_plan(
    overview: Overview,
    request: UpgradeArguments,
    plan: Plan,
    output: Output,
    *,
    multi_minor: bool = False,
) -> None:
    """Print the result of a dry run. Only the first operation has phases."""
    operation, *later = plan.operations
    took = durations(overview)
    warnings = operation.warnings
    lost = losses.of(plan.operations)
    if later:
        queued = ", then ".join(each.title for each in later)
        warnings += (
            f'these steps are for "{operation.title}". Queued after it, each checked when it starts: {queued}',
        )
    unreachable = [host.name for host in members(overview) if host.role == "worker" and not host.connected]
    staying = dict.fromkeys(unreachable if request.skip_unreachable else (), "(stays)")
    hosts = [(h.name, h.role, h.kubernetes_version, staying.get(h.name, request.version)) for h in members(overview)]
    if output == "json":
        rows = [{"host": n, "role": r, "from": a, "to": b} for n, r, a, b in hosts]
        phases = [{"title": p.title, "host": p.host, "lastTook": took.get(p.name, 0.0)} for p in operation.phases]
        echo_json({"hosts": rows, "phases": phases, "etcdSteps": plan.etcd_steps, "warnings": warnings, "losses": lost})
        return
    click.echo(columns([("HOST", "ROLE", "FROM", "TO"), *(_grouped(hosts) if len(hosts) > MAX_ROWS else hosts)]))
    click.echo("\nSteps" + (" (with durations from the previous upgrade):" if took else ":"))
    steps = [
        f"{number:4}. {phase.title}" + (f" ({duration(took[phase.name])})" if phase.name in took else "")
        for number, phase in enumerate(operation.phases, 1)
    ]
    if len(steps) > MAX_ROWS:
        steps[_MIDDLE] = [f"      ... {len(steps[_MIDDLE])} more steps. To list all hosts and steps, add -o json."]
    click.echo("\n".join(steps))
    if plan.etcd_steps:
        click.echo(f"\n{_etcd_section(plan.etcd_steps)}")
    for warning in warnings:
        click.echo(f"\nWarning: {warning}.")
    for section in losses.sections(lost):
        click.echo(f"\n{section}")
    total = sum(took.get(phase.name, 0.0) for phase in operation.phases)
    click.echo(f"\nEstimated duration: {duration(total)}." if took else "")
    target = f"{request.version} --multi-minor" if multi_minor else request.version
    command = "rollback" if request.rollback else f"apply {target}"
    click.echo(f"Nothing was changed. To proceed, run: kfctl upgrade {command}")
    if flags := _given_flags():
        click.echo(f"Pass these flags again: {', '.join(flags)}")


def _given_flags() -> list[str]:
    """Return the names of the flags on the command line that affect the upgrade."""
    context = click.get_current_context(silent=True)
    if context is None:
        return []
    options = (param for param in context.command.params if isinstance(param, click.Option))
    given = (
        option for option in options if context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
    )
    return sorted({max(each.opts, key=len) for each in given} - {"--dry-run", "--output", "--multi-minor"})


def _grouped(hosts: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Merge the rows that differ only in the host's name."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for row in hosts:
        groups.setdefault(row[1:], []).append(row[0])
    return [(f"{first} and {len(more)} more" if more else first, *rest) for rest, (first, *more) in groups.items()]


async def _with_all_phases(client: Client, overview: Overview) -> Overview:
    """Return the overview with complete upgrades instead of their summaries."""
    operations = [
        await client.whole(operation) if operation.kind in KINDS else operation for operation in overview.operations
    ]
    return replace(overview, operations=tuple(operations))


def durations(overview: Overview) -> dict[str, float]:
    """Map each phase name to its duration in seconds in the most recent upgrade that completed it."""
    upgrades = sorted((o for o in overview.operations if o.kind == "upgrade"), key=lambda o: o.created)
    done = (phase for operation in upgrades for phase in operation.phases if phase.status == "done")
    return {phase.name: phase.ended - phase.started for phase in done}


async def apply(
    config: Path,
    version: str,
    options: UpgradeArguments,
    directories: tuple[Path, ...],
    timeout: float,
    output: Output,
    *,
    multi_minor: bool,
    yes: bool,
) -> None:
    """Start or resume an upgrade and follow it until it finishes. Raises KubefortError unless it succeeds."""
    async with connect(config) as client:
        for directory in directories:
            await add_bundle(client, directory)
        version = (await choose(client, version, None, _note)).version
        request = replace(options, version=version)
        await _start_and_follow(client, request, timeout, output, multi_minor=multi_minor, yes=yes)


async def of_component(
    config: Path, component: UpgradableComponent, version: str, options: UpgradeArguments, directories: tuple[Path, ...]
) -> ComponentUpgradeArguments:
    """Add the bundles in `directories`, and return the request to upgrade one component."""
    async with connect(config) as client:
        for directory in directories:
            await add_bundle(client, directory)
        if component != "containerd" or re.fullmatch(r"v1\.\d+", version):  # otherwise it can be a package's version
            version = Patches(None, _note).resolve(
                version, [bundle.kubernetes_version for bundle in await client.bundles()]
            )
        rollout = replace(options, version=version)
    return ComponentUpgradeArguments(**msgspec.structs.asdict(rollout), component=component)


async def apply_component(
    config: Path, request: ComponentUpgradeArguments, timeout: float, dry_run: bool, output: Output, *, yes: bool
) -> None:
    """Upgrade one component. Unless `yes` is set, ask first if it is etcd, or if there is something to lose."""
    plan = Plan()
    async with connect(config) as client:
        is_admin = not (await client.overview(NO_HOSTS)).redacted
        if not is_admin:
            request = _keeping_data(request)
        if request.component != "etcd" and not dry_run:
            plan = await preview(client, "upgrade-component", request, yes=yes)
    lost = _confirmable(plan, is_admin=is_admin)
    if yes:
        request = assume_yes(request, lost)
    elif lost:
        request = ask_once(request, f"{plan.operations[0].title}?", lost)
    if not is_admin:  # again, because a confirmation includes emptyDir data
        request = _keeping_data(request)
    ask = confirm if request.component == "etcd" and not yes else None
    await perform(config, "upgrade-component", request, timeout, dry_run, output, ask, plan.warnings)


async def rollback(
    config: Path, options: UpgradeArguments, timeout: float, dry_run: bool, output: Output, *, yes: bool
) -> None:
    """Roll back to the version that the cluster had before the newest upgrade."""
    async with connect(config) as client:
        overview = await client.overview(BRIEF_HOSTS if dry_run else NO_HOSTS)
        if not overview.previous_version:
            raise Refused(
                "cannot roll back: the cluster was never upgraded", "run `kfctl upgrade plan` to list versions"
            )
        request = replace(options, version=overview.previous_version, rollback=True)
        if dry_run:
            overview = await _with_all_phases(client, overview)
            print_plan(overview, request, await _start(client, request, dry_run=True), output)
            return
        await _start_and_follow(client, request, timeout, output, yes=yes)


async def _start_and_follow(
    client: Client,
    request: UpgradeArguments,
    timeout: float,
    output: Output,
    *,
    multi_minor: bool = False,
    yes: bool = False,
) -> None:
    # A script reads the warnings from the JSON stream.
    plan = await _start(client, request, multi_minor=multi_minor, yes=yes, repeat_warnings=output == "json")
    (first, *later), report = plan.operations, reporter(output)
    for step in plan.etcd_steps:
        report.note(str(step))
    for warning in first.warnings:
        report.note(f"warning: {warning}")
    for each in later:
        report.note(f"queued: {each.title} ({each.id})")

    reaches_version = multi_minor or bool(later) or not first.next  # otherwise it attached to a queue that goes further

    def result(last: OperationState) -> str:
        took = duration(last.ended - first.created)
        return f"The cluster is now at {request.version} ({took})." if reaches_version else f"{last.title}: done."

    await follow_queue(client, first.id, timeout, output, result)


async def show_status(config: Path, output: Output) -> None:
    """Print the newest upgrade and the hosts' versions."""
    async with connect(config) as client:
        overview = await client.overview(BRIEF_HOSTS)
        overview = await _with_all_phases(client, overview) if output == "json" else overview
    last = _newest(overview)
    queued = [
        operation for operation in overview.operations if operation.kind in KINDS and operation.status == "queued"
    ]
    hosts = members(overview)
    if output == "json":
        versions = {h.name: {"version": h.kubernetes_version, "upgradingTo": h.upgrading_to} for h in hosts}
        echo_json({"operation": last, "queued": queued, "hosts": versions})
        return
    rows = [(h.name, h.role, h.kubernetes_version, f"→ {h.upgrading_to}" if h.upgrading_to else "") for h in hosts]
    click.echo(columns([("HOST", "ROLE", "KUBERNETES", ""), *rows]))
    click.echo("\nThe cluster was never upgraded." if last is None else "\n" + tree(last, overview.time))
    for each in queued:
        click.echo(f"{each.title} ({each.id}): queued after {each.after}")


def tree(operation: OperationState, now: float) -> str:
    """Format an operation and its phases, with the duration of each and what the running phase is waiting for."""
    lines = [f"{operation.title} ({operation.id}): {operation.status}, started {clock(operation.created)}"]
    lines += [f"  {SYMBOLS['done']} {operation.earlier_phases} earlier phases"] if operation.earlier_phases else []
    for phase in operation.phases:
        line = f"  {SYMBOLS.get(phase.status, '?')} {phase.title}"
        if phase.status in ("done", "failed"):
            line += f" ({elapsed(phase)})"
        elif phase.status == "running":
            line += f" (for {duration(now - phase.started)})"
            if phase.waiting_for and operation.status == "running":
                line += f"\n      waiting for {phase.waiting_for}"
        lines.append(line)
    lines += [f"  {SYMBOLS['pending']} {operation.later_phases} later phases"] if operation.later_phases else []
    lines += [f"{operation.error}"] if operation.error else []
    lines += [f"{operation.hint}"] if operation.hint and operation.status != "succeeded" else []
    return printable_lines("\n".join(lines))
