"""`kfctl apply` and `kfctl plan -f`: send a cluster.yaml to the coordinator, which plans and runs the changes."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.config import addon_files, host_files, loader
from kubefort.errors import Refused
from kubefort.model.fleet import NO_HOSTS
from kubefort.model.operation import ApplyArguments, Plan
from msgspec.structs import replace

from kfctl.actions.operation import follow_queue
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.output.formatting import echo_json
from kfctl.output.progress import reporter

NO_FLAGS = ApplyArguments("", b"")
"""A request without its file, which `send` adds."""


async def show(config: Path, file: Path, output: Output, flags: ApplyArguments = NO_FLAGS) -> bool:
    """Print the changes that the file would make and the operations that make them. Return whether there are any."""
    async with connect(config) as client:
        plan = await send(client, file, dry_run=True, flags=flags)
    if output == "json":
        echo_json({"differences": plan.differences, "operations": plan.operations})
    else:
        click.echo(_page(plan))
    return bool(plan.operations)


async def apply(config: Path, file: Path, timeout: float, output: Output, flags: ApplyArguments = NO_FLAGS) -> None:
    """Apply the file and follow the operations, which continue if kfctl exits. Raises KubefortError if one fails."""
    async with connect(config) as client:
        plan = await send(client, file, dry_run=False, flags=flags)
        if plan.operations:
            await follow_queue(client, plan.operations[0].id, timeout, output, warn_first=True)
    status = "applied" if plan.operations else "unchanged"
    text = f"The cluster matches {file}." if plan.operations else f"The cluster already matches {file}."
    reporter(output).result(text, status=status, differences=plan.differences)


async def send(client: Client, file: Path, *, dry_run: bool, flags: ApplyArguments = NO_FLAGS) -> Plan:
    """Store the files that cluster.yaml names, and return the plan. Unless `dry_run` is set, start it."""
    content = loader.read(file)
    overview = await client.overview(NO_HOSTS)
    if overview.redacted:  # the file would be compared with incomplete settings
        raise Refused(f"cannot compare or apply {file}: you need the role admin", "run `kfctl operator list`")
    current = overview.cluster
    parsed, _ = loader.parse(content, str(file), current)
    addons = addon_files.read(replace(parsed, pod_network=(current or parsed).pod_network), file.parent)
    stored = await client.store_files(host_files.read(parsed, file.parent, current) | addons, dry_run)
    arguments = replace(flags, name=str(file), content=content, stored=stored)
    plan = await client.start_plan("apply", arguments, dry_run)
    for warning in plan.warnings:
        click.echo(f"warning: {warning}", err=True)
    return plan


def _page(plan: Plan) -> str:
    if not plan.operations:
        return "No changes."
    parts = ["\n".join(plan.differences)]
    parts += ["\n  ".join([f"{state.title}:", *(phase.title for phase in state.phases)]) for state in plan.operations]
    return "\n\n".join(parts)
