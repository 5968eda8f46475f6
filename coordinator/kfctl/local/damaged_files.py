"""Find damage in those of this host's Kubefort files that nothing may rebuild (docs/concepts/damaged-files.md)."""

from __future__ import annotations

import contextlib
import os
import shlex
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.system import files, paths

_STOP = "systemctl stop kubefort-coordinator"
_RANDOM_KEY_BYTES = 32


def problems(spec: NodeSpec | None, host: str) -> Iterator[Finding]:
    """Yield one finding for each fix, in the order in which to apply them. `spec` is the one stored on this host."""
    here = spec.node.name if spec else ""
    move = f"{_STOP} && {_move(paths.COORDINATOR)}"
    if damaged := [*_coordinator_keys(spec), *([paths.DATABASE] if _has_lost_data(paths.DATABASE, spec) else [])]:
        why = "the coordinator's keys and database cannot be rebuilt; if you have an intact copy of a key, put it back"
        restore = fixes.script(f"{move} && kfctl restore BACKUP --bundle DIR")
        yield _problem(damaged, why, fixes.by_hand("", *restore, host=here, destructive=True))
    if _has_lost_data(paths.REPLICA, None):
        why = "the coordinator gets a new copy of its state from etcd"
        yield _problem([paths.REPLICA], why, _steps(here, move, "systemctl start kubefort-coordinator"))
    if (damaged := _torn([paths.OPERATOR_CONFIG])) and os.path.exists(paths.DATABASE):
        fix = _steps(here, f"rm {paths.OPERATOR_CONFIG}", "kfctl init")
        yield _problem(damaged, "the file holds your credentials", fix)
    records = (paths.LEDGER, *sorted(paths.EDITS.glob("*.json")))
    if damaged := [path for path in _torn(records) if _torn([files.copy_of(path)]) or not files.copy_of(path).exists()]:
        yield _problem(
            damaged,
            "without the record of what the agent has changed, a reset or another run mode leaves those changes behind",
            _steps(here, *map(_move, damaged), "systemctl restart kubefort-agent"),
        )
    if damaged := _torn(paths.IDENTITY / name for name in ("ca.crt", "tls.crt", "tls.key")):
        why = "the agent cannot connect to the coordinator without its client certificate"
        yield _problem(damaged, why, fixes.readmit(host))


def _move(path: Path) -> str:
    return shlex.join(("mv", "--backup=numbered", "-T", str(path), f"{path}.damaged"))


def _steps(host: str, *commands: str) -> Fix:
    return fixes.run(*fixes.script(" && ".join(commands)), host=host)


def _problem(damaged: list[Path], why: str, fix: Fix) -> Finding:
    return findings.FILE_DAMAGED.report(f"damaged on this host: {', '.join(map(str, damaged))}", why, fixes=(fix,))


def _content(path: Path) -> bytes | None:
    """Return None for a file that is missing or cannot be read, which is no evidence of damage."""
    try:
        return path.read_bytes()
    except OSError:
        return None


def _torn(candidates: Iterable[Path]) -> list[Path]:
    return [path for path in candidates if (content := _content(path)) is not None and files.is_torn(content)]


def _coordinator_keys(spec: NodeSpec | None) -> Iterator[Path]:
    """Yield a single coordinator's damaged keys. One of several coordinators gets them from etcd again."""
    directory = paths.COORDINATOR
    external = spec is None or bool(spec.cluster.external_cas)
    if not os.path.exists(paths.DATABASE):
        return
    for path in sorted((*directory.glob("pki/**/*.crt"), *directory.glob("pki/**/*.key"))):
        is_placeholder = external and path.name.endswith("ca.key") and path.parent.name != "pki" and not _content(path)
        if not is_placeholder and not path.name.startswith("server"):  # the coordinator replaces its server's key
            yield from _torn([path])
    yield from _torn(sorted(directory.glob("secrets/**/encryption-config")))
    for path in sorted(directory.glob("secrets/*-key-*")):
        if (key := _content(path)) is not None and (len(key) != _RANDOM_KEY_BYTES or not any(key)):
            yield path


def _has_lost_data(database: Path, spec: NodeSpec | None) -> bool:
    """Return whether a database is corrupt, or lacks the cluster of which `spec` makes this host a node."""
    with contextlib.suppress(OSError):
        had_cluster = spec is not None and spec.reaches("node") and (database.parent / "pki/cluster").exists()
        if not database.stat().st_size:
            return had_cluster
        try:
            with contextlib.closing(sqlite3.connect(f"{database.as_uri()}?mode=ro", uri=True)) as connection:
                if connection.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
                    return True
                return had_cluster and not connection.execute("SELECT 1 FROM documents WHERE kind='cluster'").fetchone()
        except sqlite3.Error as error:
            return error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
    return False
