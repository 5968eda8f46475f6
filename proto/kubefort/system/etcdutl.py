"""etcd's own tool that makes a member's data of a snapshot: etcdutl, or etcdctl where that still does it (3.4, 3.5)."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec

from kubefort.errors import KubefortError
from kubefort.system.process import run

TOOLS = ("etcdutl", "etcdctl")
"""Names of the programs, the one to prefer first. etcdctl 3.6 restores nothing any more."""

BUMP = 1_000_000_000
"""By how much revisions jump: nobody has seen a later one. etcd's own advice for Kubernetes (etcd#16028)."""

TIMEOUT_S = 900.0


@dataclass(frozen=True)
class Content:
    """What a database holds, as `snapshot status` counts it."""

    revision: int
    keys: int


class _Status(msgspec.Struct, rename="camel"):
    revision: int
    total_key: int


async def restore(
    tool: Path,
    source: Path,
    target: Path,
    name: str,
    peer_url: str,
    token: str,
    *,
    copied: bool = False,
    bump: bool = True,
) -> None:
    """Make the folder `target` the data of a cluster's first member, from a snapshot.

    token    initial-cluster-token, by which members of the former cluster are told apart
    copied   `source` is a member's database, not a snapshot: no checksum ends it
    bump     revisions go on far behind the former ones, so that whoever watches lists anew, where the tool can do
             that (etcd 3.6, and late patches of 3.4 and 3.5)

    Raises CommandFailed where the snapshot is damaged.
    """
    jump = (f"--bump-revision={BUMP}", "--mark-compacted") if bump and await can_bump(tool) else ()
    await run(
        *(str(tool), "snapshot", "restore", str(source), f"--data-dir={target}", f"--name={name}"),
        *(f"--initial-cluster={name}={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
        *(f"--initial-cluster-token={token}", *jump, *(("--skip-hash-check",) if copied else ())),
        timeout=TIMEOUT_S,
    )


async def can_bump(tool: Path) -> bool:
    """Whether the tool knows how to keep revisions from going back."""
    return "--bump-revision" in (await run(str(tool), "snapshot", "restore", "--help", check=False)).stdout


async def content(tool: Path, database: Path) -> Content:
    """What a member's database holds, read as a whole: every page is checked. Not for a snapshot: 3.4 writes into what
    it reads, and spoils its checksum. Raises KubefortError where it is damaged."""
    said = await run(str(tool), "snapshot", "status", str(database), "--write-out=json", timeout=TIMEOUT_S)
    try:
        status = msgspec.json.decode(said.stdout, type=_Status)
    except msgspec.MsgspecError as error:
        raise KubefortError(f"`{tool.name} snapshot status` says {said.stdout[:200]!r}: {error}") from error
    return Content(status.revision, status.total_key)
