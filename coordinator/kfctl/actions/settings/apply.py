"""`kfctl apply` and `kfctl plan -f`: send a cluster.yaml to the coordinator, which plans and runs the changes."""

import dataclasses
import functools
import json
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from kubefort.config import addon_files, host_files, loader, power
from kubefort.errors import Refused
from kubefort.migrations import last_release
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, Plan, etcd_questions
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort.model.text import format_names
from msgspec.structs import replace

from kfctl.actions.operation import ask_once, assume_yes, follow_queue, try_dry_run
from kfctl.actions.upgrades import bundles, upgrade_target
from kfctl.actions.upgrades.upgrade_target import UpgradeTarget
from kfctl.api import version_skew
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
    *,
    flags: ApplyArguments = NO_FLAGS,
    directories: Sequence[Path] = (),
    with_phases: bool = False,
) -> Plan:
    """Print and return the changes that the file would make. Only an admin also gets the operations that make them."""

    async def dry_run(client: Client) -> Plan:
        if (await client.overview(NO_HOSTS)).redacted:
            return await client.compare(str(file), loader.read(file))
        target = await _upgrade_target(client, file, sources, _to_stderr, directories)
        # A dry run adds no bundle, so tell the coordinator which ones a real run would add.
        awaited = list(target.downloads) if target else []
        awaited += (read_manifest(directory).kubernetes_version for directory in directories)
        return await send(client, file, dry_run=True, flags=replace(flags, awaited_bundles=tuple(awaited)))

    plan = call(config, dry_run)
    for warning in plan.warnings:
        _to_stderr(f"warning: {warning}")
    if output == "json":
        echo_json({"changed": has_changes(plan), **_json_fields(plan)})
    else:
        click.echo(_format_plan(plan, with_phases=with_phases))
    return plan


def has_changes(plan: Plan) -> bool:
    return bool(plan.operations or plan.differences)


def apply(
    config: Path,
    file: Path,
    sources: Sources,
    timeout: float,
    output: Output,
    *,
    flags: ApplyArguments = NO_FLAGS,
    directories: Sequence[Path] = (),
    with_phases: bool = False,
) -> None:
    """Apply the file and follow the operations, which continue if kfctl exits. Raises KubefortError if one fails.

    Unless `flags.yes` is set, ask before the removals, the steps of etcd and the losses.
    Raises Refused if the answer is no.
    """
    report = reporter(output)
    upgrade = call(config, lambda client: _upgrade_target(client, file, sources, report.note, directories))
    for directory in directories:
        call(config, functools.partial(bundles.add, directory=directory))
    if upgrade is not None:
        if upgrade.downloads:  # find errors in the file before the download
            awaiting_bundles = replace(flags, awaited_bundles=upgrade.downloads)
            call(config, lambda client: send(client, file, dry_run=True, flags=awaiting_bundles))
        upgrade_target.download(config, upgrade, sources, report)

    # Show the plan beforehand only if it upgrades, removes or loses something.
    dry_run_plan = call(config, lambda client: preview(client, file, flags))
    changes_version = upgrade is not None
    is_plan_printed = False
    if dry_run_plan is not None and (changes_version or dry_run_plan.removals or losses.of(dry_run_plan.operations)):
        _print_plan(dry_run_plan, output, with_phases=with_phases)
        is_plan_printed = True
        flags = _with_consent(flags, dry_run_plan, file, output, changes_version=changes_version)

    async def start_and_follow(client: Client) -> tuple[Plan, list[str]]:
        plan = await send(client, file, dry_run=False, flags=flags)
        for warning in plan.warnings:
            _to_stderr(f"warning: {warning}")
        if not is_plan_printed:
            for section in (*_differences(plan), *_omitted_settings(plan)):
                _to_stderr(section)
        if plan.operations:
            await follow_queue(client, plan.operations[0].id, timeout, output, warn_first=True)
        return plan, await _pending_addons(client, plan)

    plan, pending_addons = call(config, start_and_follow)
    _print_result(file, plan, pending_addons, output)


def _with_consent(
    flags: ApplyArguments, planned: Plan, file: Path, output: Output, *, changes_version: bool
) -> ApplyArguments:
    """Ask about the removals, steps of etcd and losses of a printed plan, and return `flags` with them confirmed.

    With `flags.yes`, only list the losses. Raises Refused if the answer is no.
    """
    lost = losses.of(planned.operations)
    if flags.yes:
        return assume_yes(flags, lost)
    etcd_steps = etcd_questions(planned.etcd_steps)
    items_by_topic = {"removals": planned.removals, "steps of etcd": etcd_steps, "losses": lost}
    topics = [topic for topic, items in items_by_topic.items() if items]
    if not topics:
        return flags
    if output == "json":  # the plan was printed as JSON, and the question refers to these lists
        for section in (*_omitted_settings(planned), *etcd_steps):
            _to_stderr(section)
    question = f"Apply {file}, with the {' and '.join(topics)} that are listed above?"
    is_upgrade = changes_version or any(operation.kind.startswith("upgrade") for operation in planned.operations)
    if is_upgrade:  # only an upgrade drains hosts, so only its answer must also cover what a drain loses
        flags = ask_once(flags, question, lost)
    else:
        confirm(losses.question(question, lost, drains=False))
    loss_messages = [loss.message for loss in lost]
    return replace(flags, confirmed=(*planned.removals, *etcd_steps, *loss_messages))


async def _pending_addons(client: Client, plan: Plan) -> list[str]:
    """Return the add-ons that are not ready, if the plan has changed any."""
    if not any(operation.kind == "addons" for operation in plan.operations):
        return []
    overview = await client.overview(NO_HOSTS)
    return [addon.name for addon in overview.addons if addon.pending]


def _print_result(file: Path, plan: Plan, pending_addons: list[str], output: Output) -> None:
    changed = has_changes(plan)
    if pending_addons:
        text = f"Applied {file}, but these add-ons are not ready: {', '.join(pending_addons)}."
    elif changed:
        text = f"The cluster matches {file}."
    else:
        text = f"The cluster already matches {file}."
    status = "applied" if changed else "unchanged"
    reporter(output).result(text, status=status, changed=changed, differences=plan.differences)


async def preview(client: Client, file: Path, flags: ApplyArguments = NO_FLAGS) -> Plan | None:
    """Return the plan, or None if `try_dry_run` has none."""
    return await try_dry_run(send(client, file, dry_run=True, flags=flags), yes=flags.yes)


async def send(client: Client, file: Path, *, dry_run: bool, flags: ApplyArguments = NO_FLAGS) -> Plan:
    """Store the files that cluster.yaml names, and return the plan. Unless `dry_run` is set, start it."""
    content, resolved, current = await _read_and_parse(client, file)
    parsed = resolved.file
    pod_network = parsed.pod_network if current is None else current.pod_network
    addon_contents = addon_files.read(replace(parsed, pod_network=pod_network), file.parent)
    contents = host_files.read(parsed, file.parent, current) | power.read(parsed.hosts, file.parent) | addon_contents
    references = await client.store_files(contents, dry_run=dry_run)
    request = replace(flags, name=str(file), content=content, stored=references)
    return await client.start_plan("apply", request, dry_run=dry_run)


async def _read_and_parse(client: Client, file: Path) -> tuple[bytes, loader.ResolvedFile, Cluster | None]:
    """Return the content of a valid file, its settings, and those of the cluster (None if there is none yet)."""
    content = loader.read(file)
    overview = await client.overview(NO_HOSTS)
    if overview.redacted:
        hint = f"to preview it, run `kfctl plan -f {shlex.quote(str(file))}`"
        raise Refused(f"cannot apply {file}: you need the role admin", hint)
    explicit = loader.explicit_settings(content, str(file))
    if overview.cluster is None:
        parsed, warnings = loader.parse(content, str(file))
        return content, loader.ResolvedFile(parsed, explicit, [], warnings), None

    is_partial = explicit.get("complete") is not True
    if is_partial and last_release.is_at_most(client.coordinator_version):
        raise version_skew.misunderstanding("would remove what a partial file omits", client.coordinator_version)
    hosts: tuple[HostEntry, ...] = ()
    if is_partial and "hosts" in explicit:  # an entry can omit what its host has
        export = await client.cluster_file()
        hosts = document.decode_response(document.encode(export.get("hosts", ())), tuple[HostEntry, ...], "the hosts")
    return content, loader.resolve(content, str(file), loader.Running(overview.cluster, hosts)), overview.cluster


async def _upgrade_target(
    client: Client, file: Path, sources: Sources, note: Callable[[str], None], directories: Sequence[Path]
) -> UpgradeTarget | None:
    """Return the version in the file and the bundles to download for it, or None if the cluster has that version."""
    _, (parsed, written, _, _), current = await _read_and_parse(client, file)
    if current is None or parsed.kubernetes_version in ("", current.kubernetes_version):
        return None
    target = await upgrade_target.choose(
        client, parsed.kubernetes_version, sources, note, directories, multi_minor=True
    )
    # A download must include the image of the file's load balancer, so take those settings from the file.
    applied = loader.overlay(current, parsed, written)
    wanted = replace(current, load_balancer=applied.load_balancer, components=applied.components)
    if target.downloads:
        bundles.require_download_allowed(replace(current, kubernetes_version=target.downloads[0]))
    return dataclasses.replace(target, cluster=wanted)


def _print_plan(plan: Plan, output: Output, *, with_phases: bool) -> None:
    """Print the plan. The text leaves out the losses, which follow on standard error."""
    if output == "json":
        click.echo(json.dumps(with_defaults({"type": "plan", **_json_fields(plan)})))
    else:
        click.echo(f"{_format_plan(plan, with_losses=False, with_phases=with_phases)}\n")


def _json_fields(plan: Plan) -> dict[str, object]:
    names = ("differences", "changes", "removals", "kept", "unchecked", "unknown", "operations")
    return {name: getattr(plan, name) for name in names}


def _differences(plan: Plan) -> list[str]:
    return ["\n".join(plan.differences)] if plan.differences else []


def _omitted_settings(plan: Plan) -> list[str]:
    """Return a section each for the settings that stay although the file omits them and that go, if there are any."""
    lists = {"Kept, although the file omits them:": plan.kept, "Removed, or reset to the default:": plan.removals}
    return ["\n  ".join([title, *lines]) for title, lines in lists.items() if lines]


def _format_plan(plan: Plan, *, with_phases: bool, with_losses: bool = True) -> str:
    sections = _differences(plan)
    if not has_changes(plan):
        sections.append("No changes in what was checked." if plan.unchecked or plan.unknown else "No changes.")
    for operation in plan.operations:
        if with_phases:
            lines = [f"{operation.title}:", *(phase.title for phase in operation.phases)]
        else:
            lines = [operation.title]
        lines += [f"Warning: {warning}." for warning in operation.warnings]
        sections.append("\n  ".join(lines))
    sections += _omitted_settings(plan)
    if with_losses:
        sections += losses.sections(losses.of(plan.operations))
    unchecked = list(plan.unchecked)
    if plan.unknown:
        unchecked.append(f"{format_names(plan.unknown)}: state unknown (agent not connected)")
    if unchecked:
        sections.append("\n  ".join(["Not checked:", *unchecked]))
    return "\n\n".join(sections)
