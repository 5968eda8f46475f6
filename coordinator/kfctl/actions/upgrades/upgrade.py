"""The requests and the output of `kfctl upgrade`."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
from click.core import ParameterSource
from kubefort.errors import Refused
from kubefort.findings import OUTDATED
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
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import printable_lines
from kubefort.model.versions import Version, parse
from msgspec.structs import replace

from kfctl.actions.operation import ask_once, assume_yes, follow_queue, perform, preview, try_dry_run
from kfctl.actions.upgrades.bundles import add as add_bundle
from kfctl.actions.upgrades.bundles import require_download_allowed, use_proxy_of
from kfctl.actions.upgrades.upgrade_target import UpgradeTarget, choose, newer_releases, steps_of_etcd
from kfctl.api.client import Client, connect
from kfctl.bundle.patches import Patches
from kfctl.cli import contexts
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.output import losses
from kfctl.output.formatting import clock, columns, duration, echo_json, elapsed
from kfctl.output.progress import reporter

KINDS = ("upgrade", "upgrade-component")
MAX_ROWS = 100
"""A plan with more hosts groups them, and a plan with more steps omits those in the middle."""
_OMITTED_STEPS = slice(40, -5)
SYMBOLS = {"pending": "·", "running": "▶", "done": "✔", "failed": "✘"}


class BundleChoice(NamedTuple):
    """The version of a bundle, and why the cluster cannot be upgraded to it, or None if it can."""

    version: str
    blocker: str | None


class _PlannedHost(NamedTuple):
    """A row in the table of an upgrade plan."""

    name: str
    role: str
    old_version: str
    new_version: str


def members(overview: Overview) -> list[HostOverview]:
    """Return the hosts that an upgrade applies to."""
    return [host for host in overview.hosts if host.stage == "node"]


def _find_newest(overview: Overview) -> OperationState | None:
    """Return the upgrade that is running, or else the one that started last. Queued upgrades have not started."""
    upgrades = [
        operation for operation in overview.operations if operation.kind in KINDS and operation.status != "queued"
    ]
    succeeded_ids = {upgrade.id for upgrade in upgrades if upgrade.status == "succeeded"}
    started = []
    for upgrade in upgrades:
        # An upgrade that is stopped while it is still in a queue has another status, but has not started either.
        # `after` is the ID of the operation before it in the queue, if any.
        is_out_of_the_queue = not upgrade.after or upgrade.after in succeeded_ids
        if upgrade.phases or is_out_of_the_queue:
            started.append(upgrade)
    running = [upgrade for upgrade in started if upgrade.status == "running"]
    return max(running or started, key=lambda upgrade: upgrade.created, default=None)


def newest(overview: Overview) -> OperationState:
    """Return the newest upgrade. Raises Refused if there is none."""
    operation = _find_newest(overview)
    if operation is None:
        raise Refused("no upgrade found", "run `kfctl upgrade apply VERSION` to start one")
    return operation


def targets(current: Version, bundles: list[str]) -> list[BundleChoice]:
    """Return a choice for each bundle that is newer than the cluster, oldest first."""
    choices = []
    for version in sorted(map(parse, bundles), key=rules.sort_key):
        if rules.sort_key(version) > rules.sort_key(current):
            choices.append(BundleChoice(str(version), rules.blocker(current, version) or None))
    return choices


async def _may_change_etcd(client: Client, request: UpgradeArguments, *, multi_minor: bool) -> bool:
    """Return whether this is an allowed upgrade whose bundles can bring another version of etcd."""
    etcd_by_bundle = {bundle.kubernetes_version: bundle.etcd_version for bundle in await client.bundles()}
    has_several_etcd_versions = len(set(etcd_by_bundle.values())) > 1
    if request.rollback or not has_several_etcd_versions:
        return False
    cluster = (await client.overview(NO_HOSTS)).cluster
    if cluster is None:
        return False
    if multi_minor:
        return True
    old = cluster.kubernetes_version
    new = request.version
    if etcd_by_bundle.get(old) == etcd_by_bundle.get(new):
        return False
    return not rules.blocker(parse(old), parse(new))


async def _is_admin(client: Client) -> bool:
    return not (await client.overview(NO_HOSTS)).redacted  # the coordinator redacts it for all other roles


@dataclass(frozen=True)
class _UpgradeSender:
    """Sends an upgrade to the coordinator: as one operation or, if it `needs_plan`, as a plan of several."""

    client: Client
    needs_plan: bool
    is_admin: bool

    @classmethod
    async def create(cls, client: Client, request: UpgradeArguments, *, multi_minor: bool) -> _UpgradeSender:
        may_change_etcd = await _may_change_etcd(client, request, multi_minor=multi_minor)
        return cls(client, needs_plan=may_change_etcd or multi_minor, is_admin=await _is_admin(client))

    async def send(
        self, request: UpgradeArguments, *, dry_run: bool, yes: bool = False, confirmed: tuple[str, ...] = ()
    ) -> Plan:
        """Return the operations of the upgrade. The first has the warnings about all of them.

        `confirmed` has the steps of etcd that the operator has agreed to; `yes` agrees to all.
        """
        if not self.is_admin:
            request = _without_drain_consent(request)
        if not self.needs_plan:
            operation = await self.client.start("upgrade", request, dry_run=dry_run)
            return Plan((operation,))
        arguments = UpgradePlanArguments(**msgspec.structs.asdict(request), confirmed=confirmed, yes=yes)
        plan = await self.client.start_plan("multi-minor-upgrade", arguments, dry_run=dry_run)
        warnings: list[str] = []
        for operation in plan.operations:
            warnings += operation.warnings
        warnings += plan.warnings
        return _with_first_warnings(plan, tuple(dict.fromkeys(warnings)))


def _with_first_warnings(plan: Plan, warnings: tuple[str, ...]) -> Plan:
    """Return `plan` with these warnings on its first operation."""
    first, *later = plan.operations
    return replace(plan, operations=(replace(first, warnings=warnings), *later))


async def _dry_run(client: Client, request: UpgradeArguments, *, multi_minor: bool = False) -> Plan:
    sender = await _UpgradeSender.create(client, request, multi_minor=multi_minor)
    return await sender.send(request, dry_run=True)


async def _confirm_and_start(
    client: Client, request: UpgradeArguments, *, multi_minor: bool, yes: bool, repeat_warnings: bool
) -> Plan:
    """Plan the upgrade in a dry run, ask once about its steps of etcd and its losses, and then start it.

    With `yes`, print them instead of asking.

    Raises Refused if the answer is no. The first operation of the result has the warnings that are left to report:
    those that were not printed on standard error here, or all of them with `repeat_warnings`.
    """
    sender = await _UpgradeSender.create(client, request, multi_minor=multi_minor)
    dry_run = await try_dry_run(sender.send(request, dry_run=True, yes=yes), yes=yes) or Plan()
    dry_run_warnings = dry_run.operations[0].warnings if dry_run.operations else ()
    lost = _losses_to_confirm(dry_run, is_admin=sender.is_admin)
    etcd_steps_to_confirm = etcd_questions(dry_run.etcd_steps)
    needs_consent = bool(etcd_steps_to_confirm or lost)

    prints_warnings = yes or needs_consent
    if prints_warnings:
        for warning in dry_run_warnings:
            _note(f"Warning: {warning}.")
    if yes:
        request = assume_yes(request, lost)
    elif needs_consent:
        request = _ask_to_upgrade(request, dry_run, lost)

    confirmed_steps = () if yes else etcd_steps_to_confirm  # `yes` confirms all steps without naming them
    started = await sender.send(request, dry_run=False, yes=yes, confirmed=confirmed_steps)
    new_warnings = tuple(warning for warning in started.operations[0].warnings if warning not in dry_run_warnings)
    if prints_warnings and not repeat_warnings:
        return _with_first_warnings(started, new_warnings)
    return _with_first_warnings(started, dry_run_warnings + new_warnings)


def _ask_to_upgrade(request: UpgradeArguments, planned: Plan, lost: Sequence[Loss]) -> UpgradeArguments:
    """Return the request with its drains confirmed. Raises Refused if the answer is no."""
    question = f"Roll back to {request.version}" if request.rollback else f"Upgrade to {request.version}"
    if etcd_questions(planned.etcd_steps):
        _note(_etcd_section(planned.etcd_steps))
        question += ", with these steps of etcd"
    return ask_once(request, f"{question}?", lost)


def _losses_to_confirm(plan: Plan, *, is_admin: bool) -> tuple[Loss, ...]:
    """Return the losses to ask about. Raises Refused if there are some that the caller's role cannot confirm.

    An upgrade also drains the trusted hosts, whose data only an admin may delete.
    """
    lost = losses.of(plan.operations)
    if is_admin:
        return lost
    # Any role may confirm these two kinds: no drain causes a loss of the kind "data", and "downtime" deletes nothing.
    confirmable = tuple(loss for loss in lost if loss.kind in ("data", "downtime"))
    admin_only = [loss for loss in lost if loss not in confirmable]
    for section in losses.sections(admin_only):
        _note(section)
    # An "unchecked" entry only says that the list may be incomplete, so it does not stop the upgrade.
    if any(loss.kind != "unchecked" for loss in admin_only):
        raise Refused(
            "cannot start the upgrade: you need the role admin to confirm these losses",
            "nothing was changed; ask an admin to run the command",
        )
    return confirmable


def _without_drain_consent[U: UpgradeArguments](request: U) -> U:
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
    warnings = [
        f"{finding.message}; {finding.detail}" if finding.detail else finding.message
        for finding in overview.advice
        if finding.reason in OUTDATED
    ]
    use_proxy_of(overview.cluster)
    choices = targets(parse(current), bundles)
    releases = newer_releases(current, Patches(sources, _note))
    if output == "json":
        rows = [{"version": choice.version, "blocker": choice.blocker or ""} for choice in choices]
        echo_json({"current": current, "targets": rows, "newerReleases": releases, "warnings": warnings})
        return bool(choices)
    click.echo(f"The cluster is at {current}.")
    _print_bundle_choices(choices)
    _print_newer_releases(releases, overview.cluster, bundles)
    for warning in warnings:
        click.echo(f"\nWarning: {warning}.")
    return bool(choices)


def _print_bundle_choices(choices: Sequence[BundleChoice]) -> None:
    click.echo("\nBundles on the coordinator:" if choices else "\nThe coordinator has no bundle of a newer version.")
    for choice in choices:
        advice = choice.blocker or f"kfctl upgrade plan {choice.version}"
        click.echo(f"  {choice.version}: {advice}")


def _print_newer_releases(releases: Sequence[str], cluster: Cluster, bundles: Sequence[str]) -> None:
    click.echo("\nNewer releases:" if releases else "\nNo newer release is known.")
    for release in releases:
        is_same_minor = parse(release).minor == parse(cluster.kubernetes_version).minor
        kind = "newest patch" if is_same_minor else "next minor version"
        click.echo(f"  {release} ({kind}): kfctl upgrade apply {release}")
    if all(release in bundles for release in releases):
        return
    if cluster.trusted_keys:
        click.echo("trustedKeys is set, so pass a signed bundle with --bundle.")
    elif contexts.is_remote():
        click.echo("With the role admin, that command downloads the bundle, and uploads it to the coordinator.")
    else:
        click.echo("As root on the coordinator's host, that command downloads the bundle. Otherwise, pass --bundle.")


def _note(text: str) -> None:
    click.echo(text, err=True)


async def show_plan(
    config: Path,
    wanted: str,
    options: UpgradeArguments,
    sources: Sources,
    output: Output,
    *,
    directories: tuple[Path, ...] = (),
    multi_minor: bool = False,
) -> bool:
    """Print the upgrade plan and return whether there is work to do. With several minors, list the first's steps."""
    async with connect(config) as client:
        target = await choose(client, wanted, sources, _note, directories, multi_minor=multi_minor)
        overview = await client.overview(BRIEF_HOSTS)
        current = target.cluster.kubernetes_version
        hosts_are_at_target = all(host.kubernetes_version == target.version for host in members(overview))
        if current == target.version and hosts_are_at_target:
            if output == "json":
                echo_json({"hosts": [], "phases": [], "etcdSteps": [], "warnings": [], "losses": []})
            else:
                click.echo(f"The cluster is already at {current}. Nothing to do.")
            return False
        request = replace(options, version=target.version)
        # The steps of etcd are known only once the coordinator has the bundles for Kubernetes.
        etcd_steps = [] if target.downloads else await steps_of_etcd(client, target)
        if target.downloads or any(step.missing for step in etcd_steps):
            plan = _download_plan(target, etcd_steps)
            print_plan(overview, request, plan, output, multi_minor=multi_minor)
            return True
        plan = await _dry_run(client, request, multi_minor=multi_minor)
        overview = await _with_all_phases(client, overview)
    print_plan(overview, request, plan, output, multi_minor=multi_minor and len(plan.operations) > 1)
    return True


def _download_plan(target: UpgradeTarget, etcd_steps: Sequence[EtcdStep]) -> Plan:
    """Return the steps and warnings that are known without the bundles, which the coordinator needs for a dry run."""
    require_download_allowed(replace(target.cluster, kubernetes_version=target.version))
    title = f"Upgrade to {target.version}"
    missing_etcd = [step for step in etcd_steps if step.missing]

    phases = [PhaseState("download", f"Download Kubernetes {version}") for version in target.downloads]
    for step in missing_etcd:
        phases.append(PhaseState("download", f"Download etcd {step.new}, as bundle {step.bundle}"))
    for step in etcd_steps:
        if step.is_separate:
            phases.append(PhaseState("upgrade-component", f"Upgrade etcd to {step.new}"))
    phases.append(PhaseState("upgrade", title))

    warnings = []
    if outdated_warning := outdated.warning("Kubernetes", target.version):
        warnings.append(outdated_warning)
    if missing_etcd:
        create_arguments = f"{missing_etcd[0].bundle} --etcd {missing_etcd[0].new}"
    else:
        create_arguments = target.downloads[0]
    if target.architecture:
        create_arguments += f" --architecture {target.architecture}"
    warnings.append(
        "the upgrade can be checked only with its bundle; to see its steps and warnings first, run "
        f"`kfctl bundle create {create_arguments}` and `kfctl bundle add`"
    )
    operation = OperationState(
        id="", kind="upgrade", title=title, status="queued", phases=tuple(phases), warnings=tuple(warnings)
    )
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
    first, *later = plan.operations
    durations = _last_durations(overview)
    hosts = _planned_hosts(overview, request)
    lost = losses.of(plan.operations)
    warnings = list(first.warnings)
    if later:
        queued = ", then ".join(operation.title for operation in later)
        warnings.append(f'these steps are for "{first.title}". Queued after it, each checked when it starts: {queued}')
    if output == "json":
        rows = [
            {"host": host.name, "role": host.role, "from": host.old_version, "to": host.new_version} for host in hosts
        ]
        phases = [
            {"title": phase.title, "host": phase.host, "lastTook": durations.get(phase.name, 0.0)}
            for phase in first.phases
        ]
        echo_json({"hosts": rows, "phases": phases, "etcdSteps": plan.etcd_steps, "warnings": warnings, "losses": lost})
        return

    if len(hosts) > MAX_ROWS:
        hosts = _group_hosts(hosts)
    click.echo(columns([("HOST", "ROLE", "FROM", "TO"), *hosts]))
    _print_steps(first.phases, durations)
    if plan.etcd_steps:
        click.echo(f"\n{_etcd_section(plan.etcd_steps)}")
    for warning in warnings:
        click.echo(f"\nWarning: {warning}.")
    for section in losses.sections(lost):
        click.echo(f"\n{section}")
    click.echo()
    if durations:
        total = sum(durations.get(phase.name, 0.0) for phase in first.phases)
        click.echo(f"Estimated duration: {duration(total)}.")
    _print_how_to_proceed(request, multi_minor=multi_minor)


def _planned_hosts(overview: Overview, request: UpgradeArguments) -> list[_PlannedHost]:
    planned = []
    for host in members(overview):
        is_skipped = request.skip_unreachable and host.role == "worker" and not host.connected
        new_version = "(stays)" if is_skipped else request.version
        planned.append(_PlannedHost(host.name, host.role, host.kubernetes_version, new_version))
    return planned


def _print_steps(phases: Sequence[PhaseState], durations: dict[str, float]) -> None:
    click.echo("\nSteps (with durations from the previous upgrade):" if durations else "\nSteps:")
    lines = []
    for number, phase in enumerate(phases, start=1):
        line = f"{number:4}. {phase.title}"
        if phase.name in durations:
            line += f" ({duration(durations[phase.name])})"
        lines.append(line)
    if len(lines) > MAX_ROWS:
        omitted = len(lines[_OMITTED_STEPS])
        lines[_OMITTED_STEPS] = [f"      ... {omitted} more steps. To list all hosts and steps, add -o json."]
    click.echo("\n".join(lines))


def _print_how_to_proceed(request: UpgradeArguments, *, multi_minor: bool) -> None:
    if request.rollback:
        command = "rollback"
    elif multi_minor:
        command = f"apply {request.version} --multi-minor"
    else:
        command = f"apply {request.version}"
    click.echo(f"Nothing was changed. To proceed, run: kfctl upgrade {command}")
    if flags := _given_flags():
        click.echo(f"Pass these flags again: {', '.join(flags)}")


def _given_flags() -> list[str]:
    """Return the names of the flags on the command line that affect the upgrade."""
    context = click.get_current_context(silent=True)
    if context is None:
        return []
    flags = set()
    for parameter in context.command.params:
        is_given = context.get_parameter_source(parameter.name or "") is ParameterSource.COMMANDLINE
        if isinstance(parameter, click.Option) and is_given:
            long_name = max(parameter.opts, key=len)
            flags.add(long_name)
    return sorted(flags - {"--dry-run", "--output", "--multi-minor"})


def _group_hosts(hosts: Sequence[_PlannedHost]) -> list[_PlannedHost]:
    """Merge the rows that differ only in the host's name."""
    groups: dict[tuple[str, str, str], list[_PlannedHost]] = {}
    for host in hosts:
        groups.setdefault((host.role, host.old_version, host.new_version), []).append(host)
    rows = []
    for first, *others in groups.values():
        name = f"{first.name} and {len(others)} more" if others else first.name
        rows.append(first._replace(name=name))
    return rows


async def _with_all_phases(client: Client, overview: Overview) -> Overview:
    """Return the overview with complete upgrades instead of their summaries."""
    operations = [
        await client.with_all_phases(operation) if operation.kind in KINDS else operation
        for operation in overview.operations
    ]
    return replace(overview, operations=tuple(operations))


def _last_durations(overview: Overview) -> dict[str, float]:
    """Map each phase name to its duration in seconds in the most recent upgrade that completed it."""
    upgrades = [operation for operation in overview.operations if operation.kind == "upgrade"]
    durations = {}
    for upgrade in sorted(upgrades, key=lambda operation: operation.created):
        for phase in upgrade.phases:
            if phase.status == "done":
                durations[phase.name] = phase.ended - phase.started
    return durations


async def apply(
    config: Path,
    version: str,
    options: UpgradeArguments,
    timeout: float,
    output: Output,
    *,
    directories: tuple[Path, ...],
    multi_minor: bool,
    yes: bool,
) -> None:
    """Start or resume an upgrade and follow it until it finishes. Raises KubefortError unless it succeeds."""
    async with connect(config) as client:
        for directory in directories:
            await add_bundle(client, directory)
        target = await choose(client, version, sources=None, note=_note)
        request = replace(options, version=target.version)
        await _start_and_follow(client, request, timeout, output, multi_minor=multi_minor, yes=yes)


async def of_component(
    config: Path, component: UpgradableComponent, version: str, options: UpgradeArguments, directories: tuple[Path, ...]
) -> ComponentUpgradeArguments:
    """Add the bundles in `directories`, and return the request to upgrade one component."""
    async with connect(config) as client:
        for directory in directories:
            await add_bundle(client, directory)
        # Resolve a minor version such as v1.36 to a bundle's full version. For containerd, any other text may be the
        # version of a package, and is passed on as it is.
        is_kubernetes_minor = re.fullmatch(r"v1\.\d+", version) is not None
        if component != "containerd" or is_kubernetes_minor:
            bundle_versions = [bundle.kubernetes_version for bundle in await client.bundles()]
            version = Patches(sources=None, note=_note).resolve(version, bundle_versions)
        rollout = replace(options, version=version)
    return ComponentUpgradeArguments(**msgspec.structs.asdict(rollout), component=component)


async def apply_component(
    config: Path, request: ComponentUpgradeArguments, timeout: float, output: Output, *, dry_run: bool, yes: bool
) -> None:
    """Upgrade one component. Unless `yes` is set, ask first if it is etcd, or if there is something to lose."""
    plan = Plan()
    async with connect(config) as client:
        is_admin = await _is_admin(client)
        if not is_admin:
            request = _without_drain_consent(request)
        # Find the losses to ask about. For etcd, `perform` makes the dry run and asks, through `ask` below.
        if request.component != "etcd" and not dry_run:
            plan = await preview(client, "upgrade-component", request, yes=yes)
    lost = _losses_to_confirm(plan, is_admin=is_admin)
    if yes:
        request = assume_yes(request, lost)
    elif lost:
        request = ask_once(request, f"{plan.operations[0].title}?", lost)
    if not is_admin:  # remove it again: the confirmation above also consents to deleting emptyDir data
        request = _without_drain_consent(request)
    ask = confirm if request.component == "etcd" and not yes else None
    await perform(
        config, "upgrade-component", request, timeout, output, dry_run=dry_run, ask=ask, printed_warnings=plan.warnings
    )


async def rollback(
    config: Path, options: UpgradeArguments, timeout: float, output: Output, *, dry_run: bool, yes: bool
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
            print_plan(overview, request, await _dry_run(client, request), output)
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
    plan = await _confirm_and_start(client, request, multi_minor=multi_minor, yes=yes, repeat_warnings=output == "json")
    first, *later = plan.operations
    report = reporter(output)
    for step in plan.etcd_steps:
        report.note(str(step))
    for warning in first.warnings:
        report.note(f"warning: {warning}")
    for operation in later:
        report.note(f"queued: {operation.title} ({operation.id})")

    # A request for one upgrade can attach to a queue that exists already, and that ends at a later version.
    is_in_longer_queue = bool(first.next) and not later and not multi_minor

    def final_message(last: OperationState) -> str:
        if is_in_longer_queue:
            return f"{last.title}: done."
        return f"The cluster is now at {request.version} ({duration(last.ended - first.created)})."

    await follow_queue(client, first.id, timeout, output, final_message)


async def show_status(config: Path, output: Output) -> None:
    """Print the newest upgrade and the hosts' versions."""
    async with connect(config) as client:
        overview = await client.overview(BRIEF_HOSTS)
        if output == "json":
            overview = await _with_all_phases(client, overview)
    upgrade = _find_newest(overview)
    queued = [
        operation for operation in overview.operations if operation.kind in KINDS and operation.status == "queued"
    ]
    hosts = members(overview)
    if output == "json":
        versions = {host.name: {"version": host.kubernetes_version, "upgradingTo": host.upgrading_to} for host in hosts}
        echo_json({"operation": upgrade, "queued": queued, "hosts": versions})
        return
    rows = [("HOST", "ROLE", "KUBERNETES", "")]
    for host in hosts:
        next_version = f"→ {host.upgrading_to}" if host.upgrading_to else ""
        rows.append((host.name, host.role, host.kubernetes_version, next_version))
    click.echo(columns(rows))
    click.echo()
    click.echo("The cluster was never upgraded." if upgrade is None else tree(upgrade, overview.time))
    for operation in queued:
        click.echo(f"{operation.title} ({operation.id}): queued after {operation.after}")


def tree(operation: OperationState, now: float) -> str:
    """Format an operation and its phases, with the duration of each and what the running phase is waiting for."""
    lines = [f"{operation.title} ({operation.id}): {operation.status}, started {clock(operation.created)}"]
    if operation.earlier_phases:
        lines.append(f"  {SYMBOLS['done']} {operation.earlier_phases} earlier phases")
    for phase in operation.phases:
        line = f"  {SYMBOLS.get(phase.status, '?')} {phase.title}"
        if phase.status in ("done", "failed"):
            line += f" ({elapsed(phase)})"
        elif phase.status == "running":
            line += f" (for {duration(now - phase.started)})"
            if phase.waiting_for and operation.status == "running":
                line += f"\n      waiting for {phase.waiting_for}"
        lines.append(line)
    if operation.later_phases:
        lines.append(f"  {SYMBOLS['pending']} {operation.later_phases} later phases")
    if operation.error:
        lines.append(operation.error)
    if operation.hint and operation.status != "succeeded":
        lines.append(operation.hint)
    return printable_lines("\n".join(lines))
