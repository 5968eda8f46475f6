"""What `kfctl upgrade` asks and says."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path

import click
import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm import upgrades as rules
from kubefort.model.operation import (
    ComponentUpgradeArguments,
    DrainSettings,
    GateSettings,
    OperationState,
    UpgradableComponent,
    UpgradeArguments,
)
from kubefort.model.overview import HostOverview, Overview
from kubefort.model.versions import Version, parse

from kfctl.actions.operation import follow_queue
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.output.formatting import clock, columns, duration, echo_json, elapsed
from kfctl.output.progress import reporter

KINDS = ("upgrade", "upgrade-component")
SYMBOLS = {"pending": "·", "running": "▶", "done": "✔", "failed": "✘"}


def members(overview: Overview) -> list[HostOverview]:
    """The hosts that an upgrade is about."""
    return [host for host in overview.hosts if host.stage == "node"]


@dataclass(frozen=True)
class UpgradeOptions:
    """How an operator wants hosts to have their turns; `groups`: names or patterns of workers, the canaries first."""

    max_unavailable: str = "1"
    drain: DrainSettings = field(default_factory=DrainSettings)
    gate: GateSettings = field(default_factory=GateSettings)
    groups: tuple[tuple[str, ...], ...] = ()
    skip_unreachable: bool = False
    bandwidth: int = 0
    ignored_checks: tuple[str, ...] = ()

    def arguments(self, version: str, *, back: bool = False) -> UpgradeArguments:
        """Return the request to upgrade all hosts to `version`."""
        return UpgradeArguments(
            version, rollback=back, **{each.name: getattr(self, each.name) for each in fields(self)}
        )


def _newest(overview: Overview) -> OperationState | None:
    """Return the upgrade that is running, or else the one that started last. Queued upgrades have not started."""
    upgrades = [each for each in overview.operations if each.kind in KINDS and each.status != "queued"]
    succeeded = {each.id for each in upgrades if each.status == "succeeded"}
    due = [each for each in upgrades if each.phases or not each.after or each.after in succeeded]
    return max(due, key=lambda each: (each.status == "running", each.created), default=None)


def newest(overview: Overview) -> OperationState:
    """The newest upgrade; raises Refused where there was none."""
    operation = _newest(overview)
    if operation is None:
        raise Refused("there is no upgrade", "begin one with `kfctl upgrade apply VERSION`")
    return operation


def normalize_version(version: str) -> str:
    """v1.36.2 of 1.36.2; raises InvalidInput."""
    return str(parse(version))


def targets(current: Version, bundles: list[str]) -> list[tuple[str, str]]:
    """(version, why the cluster cannot go there, or "") of the bundles that are newer than the cluster."""
    newer = sorted((parse(each) for each in bundles), key=rules.sort_key)
    return [
        (str(each), rules.blocker(current, each)) for each in newer if rules.sort_key(each) > rules.sort_key(current)
    ]


async def _start(
    client: Client, wanted: UpgradeArguments, *, multi_minor: bool = False, dry_run: bool = False
) -> tuple[OperationState, ...]:
    """Request the upgrade. Return its operation, followed by those that are queued for later minors."""
    if multi_minor:
        return (await client.start_plan("multi-minor-upgrade", wanted, dry_run)).operations
    return (await client.start("upgrade", wanted, dry_run),)


async def show_plan(
    config: Path, version: str, options: UpgradeOptions, output: Output, *, through: bool = False
) -> bool:
    """Print what would be done; whether there is anything. Of several minors, the first one's steps."""
    async with connect(config) as client:
        overview = await client.overview()
        bundles = [bundle.kubernetes_version for bundle in await client.bundles()]
        if overview.cluster is None:
            raise Refused("there is no cluster yet", "make one with `kfctl init`")
        current = overview.cluster.kubernetes_version
        choices = targets(parse(current), bundles)
        if not version:
            if output == "json":
                echo_json({"current": current, "targets": [{"version": v, "blocker": o} for v, o in choices]})
                return bool(choices)
            click.echo(f"The cluster has {current}.")
            for choice, why in choices:
                click.echo(f"  {choice}: " + (why or f"kfctl upgrade plan {choice}"))
            if not choices:
                click.echo("The coordinator has no bundle of a newer version: `kfctl bundle add FOLDER`.")
            return bool(choices)
        if {normalize_version(version)} == {current, *(host.kubernetes_version for host in members(overview))}:
            if output == "json":
                echo_json({"hosts": [], "phases": [], "warnings": []})
            else:
                click.echo(f"The cluster has {current} already: nothing is to be done.")
            return False
        wanted = options.arguments(normalize_version(version))
        operation, *later = await _start(client, wanted, multi_minor=through, dry_run=True)
    print_plan(overview, wanted, operation, output, later)
    return True


def print_plan(
    overview: Overview,
    wanted: UpgradeArguments,
    operation: OperationState,
    output: Output,
    later: Sequence[OperationState] = (),
) -> None:
    """Print the result of a dry run. `later` holds the upgrades that would be queued after `operation`."""
    took, warnings = durations(overview), operation.warnings
    if later:
        queued = ", then ".join(each.title for each in later)
        warnings += (
            f'these steps are for "{operation.title}". Queued after it, each checked when it starts: {queued}',
        )
    unreachable = [host.name for host in members(overview) if host.role == "worker" and not host.connected]
    staying = dict.fromkeys(unreachable if wanted.skip_unreachable else (), "(stays)")
    hosts = [(h.name, h.role, h.kubernetes_version, staying.get(h.name, wanted.version)) for h in members(overview)]
    if output == "json":
        rows = [{"host": n, "role": r, "from": a, "to": b} for n, r, a, b in hosts]
        phases = [{"title": p.title, "host": p.host, "lastTook": took.get(p.name, 0.0)} for p in operation.phases]
        echo_json({"hosts": rows, "phases": phases, "warnings": warnings})
        return
    click.echo(columns([("HOST", "ROLE", "FROM", "TO"), *hosts]))
    click.echo("\nIn this order" + (", with the time that such a step took last:" if took else ":"))
    for number, phase in enumerate(operation.phases, 1):
        click.echo(f"{number:4}. {phase.title}" + (f" ({duration(took[phase.name])})" if phase.name in took else ""))
    for warning in warnings:
        click.echo(f"\nMind: {warning}.")
    all_in_all = sum(took.get(phase.name, 0.0) for phase in operation.phases)
    click.echo(f"\nBy that it takes {duration(all_in_all)}." if took else "")
    target = f"{wanted.version} --multi-minor" if later else wanted.version
    command = "rollback" if wanted.rollback else f"apply {target}"
    click.echo(f"Nothing was changed. To do it: kfctl upgrade {command}")


def durations(overview: Overview) -> dict[str, float]:
    """Phase's name → how many seconds the last one of that name took, in an upgrade."""
    upgrades = sorted((o for o in overview.operations if o.kind == "upgrade"), key=lambda o: o.created)
    done = (phase for operation in upgrades for phase in operation.phases if phase.status == "done")
    return {phase.name: phase.ended - phase.started for phase in done}


async def apply(
    config: Path,
    version: str,
    options: UpgradeOptions,
    directories: tuple[Path, ...],
    timeout: float,
    output: Output,
    *,
    through: bool,
) -> None:
    """Begin an upgrade, or take it up again, and follow it to its end; raises what stopped it."""
    async with connect(config) as client:
        for directory in directories:
            await client.add_bundle(str(directory.absolute()))
        await _to_the_end(client, options.arguments(normalize_version(version)), timeout, output, multi_minor=through)


async def of_component(
    config: Path, component: UpgradableComponent, version: str, options: UpgradeOptions, directories: tuple[Path, ...]
) -> ComponentUpgradeArguments:
    """What begins the upgrade of one component; the bundles in `folders` are added."""
    async with connect(config) as client:
        for directory in directories:
            await client.add_bundle(str(directory.absolute()))
        turns = options.arguments(version if component == "containerd" else normalize_version(version))
    return ComponentUpgradeArguments(**msgspec.structs.asdict(turns), component=component)


async def rollback(config: Path, options: UpgradeOptions, timeout: float, dry_run: bool, output: Output) -> None:
    """Return to the version that the newest upgrade came from."""
    async with connect(config) as client:
        overview = await client.overview()
        if not overview.previous_version:
            raise Refused("the cluster was never upgraded, so there is no way back", "see `kfctl upgrade plan`")
        wanted = options.arguments(overview.previous_version, back=True)
        if dry_run:
            print_plan(overview, wanted, await client.start("upgrade", wanted, dry_run=True), output)
            return
        await _to_the_end(client, wanted, timeout, output)


async def _to_the_end(
    client: Client, wanted: UpgradeArguments, timeout: float, output: Output, *, multi_minor: bool = False
) -> None:
    first, *later = await _start(client, wanted, multi_minor=multi_minor)
    report = reporter(output)
    for warning in first.warnings:
        report.note(f"mind: {warning}")
    for each in later:
        report.note(f"queued: {each.title} ({each.id})")

    reaches_version = multi_minor or not first.next  # otherwise it attached to a queue that goes further

    def result(last: OperationState) -> str:
        took = duration(last.ended - first.created)
        return f"The cluster has {wanted.version} ({took})." if reaches_version else f"{last.title}: done."

    await follow_queue(client, first.id, timeout, output, result)


async def show_status(config: Path, output: Output) -> None:
    """Print the newest upgrade and the hosts' versions."""
    async with connect(config) as client:
        overview = await client.overview()
    last = _newest(overview)
    queued = [each for each in overview.operations if each.kind in KINDS and each.status == "queued"]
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
    """An operation, its phases below it: done, running (since when, waiting for what), and what is next."""
    lines = [f"{operation.title} ({operation.id}): {operation.status}, begun {clock(operation.created)}"]
    for phase in operation.phases:
        line = f"  {SYMBOLS[phase.status]} {phase.title}"
        if phase.status in ("done", "failed"):
            line += f" ({elapsed(phase)})"
        elif phase.status == "running":
            line += f" (for {duration(now - phase.started)})"
            if phase.waiting_for and operation.status == "running":
                line += f"\n      waiting for {phase.waiting_for}"
        lines.append(line)
    lines += [f"{operation.error}"] if operation.error else []
    lines += [f"{operation.hint}"] if operation.hint and operation.status != "succeeded" else []
    return "\n".join(lines)
