"""Restore and inspect etcd data with etcdutl, or with etcdctl for etcd 3.4 and 3.5."""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from kubefort.errors import KubefortError
from kubefort.system.process import run

TOOLS = ("etcdutl", "etcdctl")
"""The binaries in order of preference. etcdctl 3.6 can no longer restore snapshots."""

BUMP = 1_000_000_000
"""The revision increase on restore, above any revision a client has seen. etcd's advice for Kubernetes (etcd#16028)."""

TIMEOUT_S = 900.0


@dataclass(frozen=True)
class DatabaseSummary:
    """The revision and key count of a database, as reported by `snapshot status`."""

    revision: int
    keys: int


class _Status(msgspec.Struct, rename="camel"):
    revision: int
    total_key: int


async def restore(
    tool: Path,
    source: Path,
    target: Path,
    *,
    name: str,
    peer_url: str,
    token: str,
    copied: bool = False,
    bump: int = BUMP,
) -> None:
    """Restore a snapshot into the data directory `target`, as the first member of a new cluster.

    Args:
        token: The initial-cluster-token, which keeps out members of the previous cluster.
        copied: `source` is a member's database file, which has no trailing checksum, instead of a snapshot.
        bump: Increase the revision by this much, so that watchers relist, if the tool supports it (etcd 3.6, and late
            patch releases of 3.4 and 3.5). With 0, the revision stays.

    Raises:
        CommandFailed: The snapshot is corrupt.
    """
    flags = [
        f"--data-dir={target}",
        f"--name={name}",
        f"--initial-cluster={name}={peer_url}",
        f"--initial-advertise-peer-urls={peer_url}",
        f"--initial-cluster-token={token}",
    ]
    if bump and await can_bump(tool):
        flags += [f"--bump-revision={bump}", "--mark-compacted"]
    if copied:
        flags.append("--skip-hash-check")
    await run(str(tool), "snapshot", "restore", str(source), *flags, timeout=TIMEOUT_S)


async def can_bump(tool: Path) -> bool:
    """Return whether the tool supports --bump-revision."""
    usage = await run(str(tool), "snapshot", "restore", "--help", check=False)
    return "--bump-revision" in usage.stdout


async def content(tool: Path, database: Path) -> DatabaseSummary:
    """Check every page of a member's database and return its status. Raises KubefortError if it is corrupt.

    Do not pass a snapshot: etcd 3.4 writes to the file, which invalidates its checksum.
    """
    output = await run(str(tool), "snapshot", "status", str(database), "--write-out=json", timeout=TIMEOUT_S)
    try:
        status = msgspec.json.decode(output.stdout, type=_Status)
    except msgspec.MsgspecError as error:
        raise KubefortError(
            f"cannot parse `{tool.name} snapshot status` output {output.stdout[:200]!r}: {error}"
        ) from error
    return DatabaseSummary(status.revision, status.total_key)
