"""What `kfctl etcd restore` asks, says and begins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import click
from kubefort.errors import Refused, Unavailable
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import RestoreArguments
from kubefort.model.overview import Overview

from kfctl.actions.operation import perform
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output

ROLL_CALL_S = 60.0
"""An agent reports every 10 s, and the connection of a dead one ends within 15 s."""
POLL_S = 0.5


async def roll_call(client: Client) -> Overview:
    """An overview in which whoever is connected has been heard since we asked: hosts look connected for some seconds
    after their end, and a restore would wait for them. Raises Unavailable where one stays, and says nothing."""
    overview = await client.overview()
    asked, said = overview.time, False
    while mute := ", ".join(each.name for each in overview.hosts if each.connected and each.seen < asked):
        if overview.time - asked > ROLL_CALL_S:
            raise Unavailable(
                f"{mute}: connected, but without a word for {ROLL_CALL_S:.0f} s",
                "there: `systemctl restart kubefort-agent`, or switch it off; then type this again",
            )
        if not said:
            click.echo("Waiting some seconds to hear which hosts are still there.", err=True)
            said = True
        await asyncio.sleep(POLL_S)
        overview = await client.overview()
    return overview


def arguments(overview: Overview, snapshot: str, host: str, discard: bool) -> RestoreArguments:
    """All hosts that are connected take part; the first member is made on `host`, "": on the first control plane."""
    there = [each for each in overview.hosts if each.connected]
    planes = [each.name for each in there if each.role == CONTROL_PLANE]
    if not planes:
        raise Refused(
            "no control-plane host is connected", "let a new one join: `kfctl token create --role control-plane`"
        )
    return RestoreArguments(host or planes[0], tuple(each.name for each in there), snapshot, discard)


async def restore(
    config: Path,
    snapshot: str,
    host: str,
    discard: bool,
    ask: Callable[[str], None] | None,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Say what is lost, `ask`, then begin, and follow to the end."""
    async with connect(config) as client:
        wanted = arguments(await roll_call(client), snapshot, host, discard)
    await perform(config, "etcd-restore", wanted, timeout, dry_run, output, ask)
