"""What `kfctl etcd restore` asks, says and begins."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import RestoreArguments
from kubefort.model.overview import Overview

from kfctl.client import connect
from kfctl.options import Output
from kfctl.watching import perform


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
        wanted = arguments(await client.overview(), snapshot, host, discard)
    await perform(config, "etcd-restore", wanted, timeout, dry_run, output, ask)
