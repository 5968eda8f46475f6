"""Measure what a simulated coordinator keeps: its files, its records and its memory, each in bytes by part."""

import contextlib
import functools
import gc
import sqlite3
import sys
import types
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from kubefort.system import paths

from tests.explore.process import HERE, HostProcess
from tests.explore.simulation import Simulation

_DATABASES = (paths.DATABASE.name, paths.REPLICA.name)
_IS_AUDIT = "(kind = 'audit' OR kind LIKE 'audit/%')"
_PACKAGES = ("kubefort.", "kubefort_coordinator.")
_CODE = (type, types.ModuleType, types.CodeType)
_LRU_CACHE = type(functools.cache(len))


class Sizes(NamedTuple):
    """Part → bytes. The audit log is left out, because it takes many years to reach its own bound."""

    files: Counter[str]
    records: Counter[str]
    memory: Counter[str]


def measure(simulation: Simulation) -> Sizes:
    """Measure the files of the oldest coordinator's host, and the records and memory of the leader."""
    oldest = HostProcess(simulation, simulation.machines[0]).path(paths.COORDINATOR)
    return Sizes(_files(oldest), _records(simulation.coordinator.directory), _memory(simulation))


def _files(directory: Path) -> Counter[str]:
    """Add up the files below each entry of a coordinator's directory."""
    sizes: Counter[str] = Counter()
    for path in directory.rglob("*"):
        entry = path.relative_to(directory).parts[0]
        # SQLite reuses its log, whose size of some megabytes would hide the growth of all other files.
        is_sqlite_log = entry.endswith(("-wal", "-shm"))
        if entry in _DATABASES:
            sizes[entry] = _size_without_audit(path)
        elif path.is_file() and not is_sqlite_log:
            sizes[entry] += path.stat().st_size
    return sizes


def _size_without_audit(path: Path) -> int:
    """Return the size of a database file, less the pages that its audit log takes."""
    with contextlib.closing(sqlite3.connect(path)) as database, contextlib.closing(sqlite3.connect(":memory:")) as copy:
        database.backup(copy)
        copy.isolation_level = None
        size = _size(copy)
        copy.execute("VACUUM")
        with_audit = _size(copy)
        copy.execute(f"DELETE FROM documents WHERE {_IS_AUDIT}")
        copy.execute("VACUUM")
        return size - (with_audit - _size(copy))


def _size(database: sqlite3.Connection) -> int:
    (size,) = database.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone()
    return int(size)


def _records(directory: Path) -> Counter[str]:
    """Add up the documents of each kind, and the events."""
    path = next(directory / name for name in _DATABASES if (directory / name).exists())
    with contextlib.closing(sqlite3.connect(path)) as database:
        by_kind = f"SELECT kind, sum(length(name) + length(body)) FROM documents WHERE NOT {_IS_AUDIT} GROUP BY kind"
        sizes = Counter(dict(database.execute(by_kind)))
        (sizes["events"],) = database.execute("SELECT sum(length(body)) FROM events").fetchone()
    return sizes


def _memory(simulation: Simulation) -> Counter[str]:
    """Add up the Python objects that the leader can reach, by the attribute or the module through which it does."""
    gc.collect()
    coordinator = simulation.coordinator
    process = simulation.processes[simulation.leader]
    parts: dict[str, object] = {name: value for name, value in vars(coordinator).items() if name != "_memory"}
    for kind, remembered in coordinator._memory.items():
        parts[kind.__name__] = remembered
    parts["server"] = simulation.server
    parts["election"] = process.election
    tasks = [task for task, context in simulation.loop.tasks.items() if context.get(HERE) is process]
    caches = _module_variables()

    # One part often refers to another, or to a task that waits for it, and must not count that.
    seen = {id(root) for root in (coordinator, *parts.values(), *tasks, *caches)}
    sizes = Counter({name: _reachable_bytes([part], seen) for name, part in parts.items()})
    sizes["tasks"] = _reachable_bytes(tasks, seen)
    sizes["modules"] = _reachable_bytes(caches, seen)
    return sizes


def _module_variables() -> list[object]:
    """Return the caches in the product's modules. Constants are left out, because their size would hide growth."""
    caches: list[object] = []
    for name, module in list(sys.modules.items()):
        if name.startswith(_PACKAGES):
            for variable, value in vars(module).items():
                is_constant = variable.startswith("__") or variable.isupper()
                if isinstance(value, _LRU_CACHE) or (isinstance(value, dict | list | set) and not is_constant):
                    caches.append(value)
    return caches


def _reachable_bytes(roots: Iterable[object], seen: set[int]) -> int:
    """Return the size of `roots` and what they refer to, except code, the simulation, and the objects in `seen`."""
    total = 0
    pending = list(roots)
    while pending:
        current = pending.pop()
        total += sys.getsizeof(current)
        if isinstance(current, types.FunctionType):  # its globals are a module's
            referents: Iterable[object] = current.__closure__ or ()
        else:
            referents = gc.get_referents(current)
        for referent in referents:
            is_simulation = str(type(referent).__module__).startswith("tests.")
            if id(referent) not in seen and not is_simulation and not isinstance(referent, _CODE):
                seen.add(id(referent))
                pending.append(referent)
    return total
