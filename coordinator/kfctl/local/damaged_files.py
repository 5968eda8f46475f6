"""Find damage in those of this host's Kubefort files that nothing may rebuild (docs/concepts/damaged-files.md)."""

import contextlib
import shlex
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.system import file_status, files, paths

_STOP = "systemctl stop kubefort-coordinator"
_RANDOM_KEY_BYTES = 32
_SQLITE_PRIMARY_CODE_MASK = 0xFF


def problems(spec: NodeSpec | None, host: str) -> Iterator[Finding]:
    """Yield one finding for each fix, in the order in which to apply them. `spec` is the one stored on this host."""
    node_name = spec.node.name if spec else ""
    # A shell command that stops the coordinator and moves its directory aside.
    set_state_aside = f"{_STOP} && {_move_aside_command(paths.COORDINATOR)}"

    damaged_state = list(_damaged_coordinator_keys(spec))
    if _has_lost_data(paths.DATABASE, spec):
        damaged_state.append(paths.DATABASE)
    if damaged_state:
        detail = (
            "the coordinator's keys and database cannot be rebuilt; if you have an intact copy of a key, put it back"
        )
        restore = fixes.script(f"{set_state_aside} && kfctl restore BACKUP --bundle DIR")
        yield _problem(damaged_state, detail, fixes.by_hand("", *restore, host=node_name, destructive=True))

    if _has_lost_data(paths.REPLICA, spec=None):  # without a spec, this checks only for corruption
        fix = _run_on(node_name, set_state_aside, "systemctl start kubefort-coordinator")
        yield _problem([paths.REPLICA], "the coordinator gets a new copy of its state from etcd", fix)

    if _is_torn(paths.OPERATOR_CONFIG) and file_status.is_visible(paths.DATABASE):
        fix = _run_on(node_name, f"rm {paths.OPERATOR_CONFIG}", "kfctl init")
        yield _problem([paths.OPERATOR_CONFIG], "the file holds your credentials", fix)

    if damaged_records := _damaged_agent_records():
        move_commands = [_move_aside_command(path) for path in damaged_records]
        yield _problem(
            damaged_records,
            "without the record of what the agent has changed, a reset or another run mode leaves those changes behind",
            _run_on(node_name, *move_commands, "systemctl restart kubefort-agent"),
        )

    if damaged_identity := _torn_files(paths.IDENTITY / name for name in ("ca.crt", "tls.crt", "tls.key")):
        detail = "the agent cannot connect to the coordinator without its client certificate"
        yield _problem(damaged_identity, detail, fixes.readmit(host))


def _move_aside_command(path: Path) -> str:
    return shlex.join(("mv", "--backup=numbered", "-T", str(path), f"{path}.damaged"))


def _run_on(host: str, *commands: str) -> Fix:
    return fixes.run(*fixes.script(" && ".join(commands)), host=host)


def _problem(damaged: list[Path], detail: str, fix: Fix) -> Finding:
    return findings.FILE_DAMAGED.report(f"damaged on this host: {', '.join(map(str, damaged))}", detail, fixes=(fix,))


def _read_if_possible(path: Path) -> bytes | None:
    """Return None for a file that is missing or cannot be read, which is no evidence of damage."""
    try:
        return path.read_bytes()
    except OSError:
        return None


def _is_torn(path: Path) -> bool:
    """Return whether a file can be read and shows the marks of a lost write, such as being empty or cut off."""
    content = _read_if_possible(path)
    return content is not None and files.is_torn(content)


def _torn_files(candidates: Iterable[Path]) -> list[Path]:
    return [path for path in candidates if _is_torn(path)]


def _damaged_agent_records() -> list[Path]:
    """Return the agent's records of its changes to this host that are torn and have no intact copy."""
    records = [paths.LEDGER, *sorted(paths.EDITS.glob("*.json"))]
    damaged = []
    for record in _torn_files(records):
        copy = files.copy_of(record)
        if _is_torn(copy) or not file_status.exists(copy):
            damaged.append(record)
    return damaged


def _damaged_coordinator_keys(spec: NodeSpec | None) -> Iterator[Path]:
    """Yield a single coordinator's damaged keys. One of several coordinators gets them from etcd again."""
    if not file_status.is_visible(paths.DATABASE):
        return
    directory = paths.COORDINATOR
    may_have_external_ca = spec is None or bool(spec.cluster.external_cas)
    for path in sorted((*directory.glob("pki/**/*.crt"), *directory.glob("pki/**/*.key"))):
        if path.name.startswith("server"):  # the coordinator replaces its server's key
            continue
        # The key of an external cluster CA is an empty placeholder. The fleet CA, directly in pki/, is never external.
        is_cluster_ca_key = path.name.endswith("ca.key") and path.parent.name != "pki"
        if may_have_external_ca and is_cluster_ca_key and not _read_if_possible(path):
            continue
        if _is_torn(path):
            yield path
    yield from _torn_files(sorted(directory.glob("secrets/**/encryption-config")))
    for path in sorted(directory.glob("secrets/*-key-*")):
        key = _read_if_possible(path)
        if key is None:
            continue
        is_all_zeros = not any(key)
        if len(key) != _RANDOM_KEY_BYTES or is_all_zeros:
            yield path


def _has_lost_data(database: Path, spec: NodeSpec | None) -> bool:
    """Return whether a database is corrupt, or has no cluster although `spec` shows that this host is a node of one.

    A database that is missing or cannot be read is no evidence of damage.
    """
    try:
        expects_cluster = (
            spec is not None and spec.reaches("node") and file_status.exists(database.parent / "pki/cluster")
        )
        if database.stat().st_size == 0:
            return expects_cluster
        with contextlib.closing(sqlite3.connect(f"{database.as_uri()}?mode=ro", uri=True)) as connection:
            if connection.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
                return True
            if not expects_cluster:
                return False
            return connection.execute("SELECT 1 FROM documents WHERE kind='cluster'").fetchone() is None
    except sqlite3.Error as error:
        primary_code = error.sqlite_errorcode & _SQLITE_PRIMARY_CODE_MASK
        return primary_code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
    except OSError:
        return False
