"""`kfctl apply` and `kfctl plan -f`: send a cluster.yaml to the coordinator, which plans and runs the changes."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from kubefort.config import addon_files, host_files, loader, power
from kubefort.errors import Refused
from kubefort.model.operations.operation import ApplyArguments, Plan, etcd_questions
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Cluster
from msgspec.structs import replace

from kfctl.actions.operation import ask_once, assume_yes, follow_queue, try_dry_run
from kfctl.actions.upgrades import bundles, upgrade_target
from kfctl.actions.upgrades.upgrade_target import UpgradeTarget
from kfctl.api.client import Client, call
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.output import losses
from kfctl.output.formatting import echo_json, with_defaults
from kfctl.output.progress import reporter

NO_FLAGS = ApplyArguments("", b"")
"""A request without its file, which `send` adds."""
_to_stderr = functools.partial(click.echo, err=True)


def show(
    config: Path,
    file: Path,
    sources: Sources,
    output: Output,
    flags: ApplyArguments = NO_FLAGS,
    directories: Sequence[Path] = (),
) -> bool:
    """Print the changes that the file would make and the operations that make them. Return whether there are any."""

    async def dry_run(client: Client) -> Plan:
        target = await _upgrade(client, file, sources, _to_stderr, directories)
        awaited = list(target.downloads) if target else []
        awaited += (read_manifest(directory).kubernetes_version for directory in directories)
        return await send(client, file, dry_run=True, flags=replace(flags, awaited_bundles=tuple(awaited)))

    plan = call(config, dry_run)
    changed = bool(plan.operations or plan.differences)
    for warning in plan.warnings:
        _to_stderr(f"warning: {warning}")
    if output == "json":
        echo_json({"changed": changed, **_values(plan)})
    else:
        click.echo(_page(plan) if changed else "\n\n".join(["No changes.", *_omissions(plan)]))
    return changed


def apply(
    config: Path,
    file: Path,
    sources: Sources,
    timeout: float,
    output: Output,
    flags: ApplyArguments = NO_FLAGS,
    directories: Sequence[Path] = (),
) -> None:
    """Apply the file and follow the operations, which continue if kfctl exits. Raises KubefortError if one fails.

    Unless `flags.yes` is set, ask before the removals of a complete file, the steps of etcd and the losses.
    Raises Refused if the answer is no.
    """
    report = reporter(output)
    target = call(config, lambda client: _upgrade(client, file, sources, report.note, directories))
    for directory in directories:
        call(config, functools.partial(bundles.add, directory=directory))
    if target and target.downloads:
        awaiting = replace(flags, awaited_bundles=target.downloads)
        call(config, lambda client: send(client, file, dry_run=True, flags=awaiting))  # find errors first
    if target:
        upgrade_target.download(config, target, sources, report)

    shown = call(config, lambda client: preview(client, file, flags))
    lost = losses.of(shown.operations) if shown else ()
    shown = shown if shown and (target or shown.removals or lost) else None
    if shown:
        of_etcd = etcd_questions(shown.etcd_steps)
        topics = {"removals": shown.removals, "steps of etcd": of_etcd, "losses": lost}
        what = " and ".join(name for name, some in topics.items() if some)
        _announce(shown, output)
        if flags.yes:
            flags = assume_yes(flags, lost)
        elif what:
            for part in (*_omissions(shown), *of_etcd) if output == "json" else ():
                _to_stderr(part)
            question = f"Apply {file}, with the {what} that are listed above?"
            if any(operation.kind.startswith("upgrade") for operation in shown.operations) or target:
                flags = ask_once(flags, question, lost)
            else:  # only an upgrade drains
                confirm(losses.question(question, lost, drains=False))
            flags = replace(flags, confirmed=(*shown.removals, *of_etcd, *(each.message for each in lost)))

    waiting: list[str] = []

    async def run(client: Client) -> Plan:
        plan = await send(client, file, dry_run=False, flags=flags)
        for warning in plan.warnings:
            _to_stderr(f"warning: {warning}")
        for part in () if shown else _omissions(plan):
            _to_stderr(part)
        if plan.operations:
            await follow_queue(client, plan.operations[0].id, timeout, output, warn_first=True)
        if any(operation.kind == "addons" for operation in plan.operations):
            waiting.extend(addon.name for addon in (await client.overview(NO_HOSTS)).addons if addon.pending)
        return plan

    plan = call(config, run)
    changed = bool(plan.operations)
    text = f"The cluster matches {file}." if changed else f"The cluster already matches {file}."
    if waiting:
        text = f"Applied {file}, but these add-ons are not ready: {', '.join(waiting)}."
    status = "applied" if changed else "unchanged"
    reporter(output).result(text, status=status, changed=changed, differences=plan.differences)


async def preview(client: Client, file: Path, flags: ApplyArguments = NO_FLAGS) -> Plan | None:
    """Return the plan, or None if `try_dry_run` has none."""
    return await try_dry_run(send(client, file, dry_run=True, flags=flags), yes=flags.yes)


async def send(client: Client, file: Path, *, dry_run: bool, flags: ApplyArguments = NO_FLAGS) -> Plan:
    """Store the files that cluster.yaml names, and return the plan. Unless `dry_run` is set, start it."""
    content, parsed, current = await _read(client, file)
    addons = addon_files.read(replace(parsed, pod_network=(current or parsed).pod_network), file.parent)
    files = host_files.read(parsed, file.parent, current) | power.read(parsed.hosts, file.parent)
    stored = await client.store_files(files | addons, dry_run)
    return await client.start_plan("apply", replace(flags, name=str(file), content=content, stored=stored), dry_run)


async def _read(client: Client, file: Path) -> tuple[bytes, loader.ClusterFile, Cluster | None]:
    """Return the content of a valid file, its settings, and those of the cluster."""
    content = loader.read(file)
    overview = await client.overview(NO_HOSTS)
    if overview.redacted:  # the file would be compared with incomplete settings
        raise Refused(f"cannot compare or apply {file}: you need the role admin", "run `kfctl operator list`")
    return content, loader.parse(content, str(file), overview.cluster)[0], overview.cluster


async def _upgrade(
    client: Client, file: Path, sources: Sources, note: Callable[[str], None], directories: Sequence[Path]
) -> UpgradeTarget | None:
    """Return the version in the file and the bundles to download for it, or None if the cluster has that version."""
    content, parsed, current = await _read(client, file)
    if current is None or parsed.kubernetes_version in ("", current.kubernetes_version):
        return None
    target = await upgrade_target.choose(
        client, parsed.kubernetes_version, sources, note, directories, multi_minor=True
    )
    # A download includes the image of the file's load balancer.
    wanted = loader.overlay(current, parsed, loader.explicit_settings(content, str(file)))
    wanted = replace(current, load_balancer=wanted.load_balancer, components=wanted.components)
    if target.downloads:
        bundles.require_download_allowed(replace(current, kubernetes_version=target.downloads[0]))
    return dataclasses.replace(target, cluster=wanted)


def _announce(plan: Plan, output: Output) -> None:
    """Print the plan. The text leaves out the losses, which follow on standard error."""
    values = {"type": "plan", **_values(plan)}
    click.echo(json.dumps(with_defaults(values)) if output == "json" else f"{_page(plan, with_losses=False)}\n")


def _values(plan: Plan) -> dict[str, object]:
    return {name: getattr(plan, name) for name in ("differences", "removals", "kept", "operations")}


def _omissions(plan: Plan) -> list[str]:
    lists = {"Kept, although the file omits them:": plan.kept, "Removed, or reset to the default:": plan.removals}
    return ["\n  ".join([title, *lines]) for title, lines in lists.items() if lines]


def _page(plan: Plan, *, with_losses: bool = True) -> str:
    parts = ["\n".join(plan.differences)]
    for state in plan.operations:
        lines = [*(phase.title for phase in state.phases), *(f"Warning: {warning}." for warning in state.warnings)]
        parts.append("\n  ".join([f"{state.title}:", *lines]))
    lost = losses.sections(losses.of(plan.operations)) if with_losses else []
    return "\n\n".join([*parts, *_omissions(plan), *lost])
