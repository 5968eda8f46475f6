"""`make mutate`: inject small faults into the core logic, one at a time, and check that unit tests detect them.

mutmut does not mutate code outside functions, where the lookup tables are. cosmic-ray starts an interpreter for each
mutant, which takes longer than the tests. Messages, types and logging are not mutated.
"""

import ast
import contextlib
import faulthandler
import os
import re
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, settings

GOAL = 85
HANGS_AFTER = 15.0

EQUIVALENT = {
    r"vip/machine.py:\d+: [GL]tE? ->": "timestamps and router addresses are never equal",
    r"_trimmer.request": "it only releases memory",
    r"return None -> pass": "a function returns None by default",
}
"""Pattern of an equivalent mutant → why no test can detect it."""


class Core(NamedTuple):
    """Source files to mutate, and the tests that must detect the mutants.

    `files` and `tests` hold glob patterns, separated by spaces. Those of `tests` are below tests/unit. If `functions`
    is set, only functions whose name contains it are mutated.
    """

    name: str
    files: str
    tests: str
    functions: str = ""


_ENGINE = "coordinator/kubefort_coordinator/core/engine"

CORES = (
    Core("VRRP codec", "agent/kubefort_agent/vip/codec.py", "vip/test_codec.py"),
    Core("VRRP state machine", "agent/kubefort_agent/vip/machine.py", "vip/test_machine*.py"),
    Core(
        "quorum guard",
        "coordinator/kubefort_coordinator/core/clients/etcd/quorum.py",
        "coordinator/core/clients/etcd/test_quorum.py",
    ),
    Core(
        "versions", "proto/kubefort/model/versions.py", "shared/model/test_versions.py shared/kubeadm/test_upgrades.py"
    ),
    Core("skew", "proto/kubefort/kubeadm/upgrades.py", "shared/kubeadm/test_upgrades.py"),
    Core(
        "phase runner",
        f"{_ENGINE}/runner.py {_ENGINE}/executor.py {_ENGINE}/conflicts.py",
        "coordinator/core/engine/test_runner*.py",
    ),
    Core("resources' diffs", "agent/kubefort_agent/core/resources/*.py", "agent/core/resources/test_*.py", "diff"),
)

PAIRS: tuple[tuple[type[ast.AST], type[ast.AST]], ...] = (
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.In, ast.NotIn),
    (ast.Is, ast.IsNot),
    (ast.And, ast.Or),
    (ast.Add, ast.Sub),
    (ast.Mult, ast.Div),
    (ast.Mod, ast.FloorDiv),
    (ast.BitAnd, ast.BitOr),
    (ast.LShift, ast.RShift),
)
SWAPS = dict(PAIRS) | {other: one for one, other in PAIRS}


def replacements(parent: ast.AST, field: str, node: ast.AST) -> Iterator[ast.AST]:
    """Yield the mutations of a node."""
    if type(node) in SWAPS:
        yield SWAPS[type(node)]()
    match node:
        case ast.Constant(value=bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(value=int(value) | float(value)):
            yield ast.Constant(value + 1)
        case ast.UnaryOp(op=ast.Not()):
            yield node.operand
        case ast.Name() | ast.Attribute() | ast.Call() if field in ("test", "ifs") or isinstance(parent, ast.BoolOp):
            yield ast.UnaryOp(ast.Not(), node)
        case ast.Return() | ast.Raise() | ast.Continue() | ast.AugAssign() | ast.Expr():
            yield ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield ast.Pass()


def is_exempt(parent: ast.AST, field: str, node: ast.AST) -> bool:
    """Return whether a node is exempt from mutation.

    Types and class options are checked by mypy. Messages and logging are not logic. The defaults of msgspec structs
    cannot be changed after the class is created.
    """
    match parent, node:
        case ast.ClassDef(bases=[ast.Attribute(attr="Struct")]), ast.AnnAssign():
            return True
        case (_, ast.JoinedStr() | ast.Expr(value=ast.Constant())) | (ast.ClassDef(), ast.keyword()):
            return True
        case _, ast.Expr(value=ast.Call(func=ast.Attribute(value=ast.Name(id="LOG")))):
            return True
    return field in ("annotation", "returns", "decorator_list")


def faults(parent: ast.AST) -> Iterator[str]:
    """Apply each mutation in place and yield its line and description. It stays in the tree until the next one."""
    for field, value in ast.iter_fields(parent):
        holder: Any = value if isinstance(value, list) else vars(parent)
        for key in range(len(value)) if isinstance(value, list) else (field,):
            node = holder[key]
            if not isinstance(node, ast.AST) or is_exempt(parent, field, node):
                continue
            for other in replacements(parent, field, node):
                holder[key] = ast.fix_missing_locations(ast.copy_location(other, node))
                before, after = (ast.unparse(each) or type(each).__name__ for each in (node, other))
                yield f"{getattr(node, 'lineno', 0) or getattr(parent, 'lineno', 0)}: {before} -> {after}"
            holder[key] = node
            yield from faults(node)


def mutants(core: Core) -> Iterator[tuple[str, str, CodeType]]:
    """Yield (description, absolute file path, compiled code) for each mutant."""
    files = [file for pattern in core.files.split() for file in sorted(Path().glob(pattern))]
    for file in files:
        tree = ast.parse(file.read_text())
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        for part in [node for node in functions if core.functions in node.name] if core.functions else [tree]:
            for fault in faults(part):
                yield f"{file}:{fault}", str(file.resolve()), compile(tree, file, "exec")


def install_mutant(path: str, code: CodeType) -> None:
    """Replace the code of the module that was imported from `path`."""
    module = next(each for each in sys.modules.values() if getattr(each, "__file__", None) == path)
    mutant = ModuleType(module.__name__)
    exec(code, vars(mutant))
    _patch(module, mutant)


def _patch(old: Any, new: Any) -> None:
    """Patch functions and classes in place, because other modules have already imported them."""
    for name, value in list(vars(new).items()):
        existing = vars(old).get(name)
        if isinstance(value, type) and value.__module__ == old.__name__:
            _patch(existing, value)
            continue
        function, own = (getattr(each, "fget", None) or getattr(each, "__func__", each) for each in (value, existing))
        if isinstance(function, FunctionType) and isinstance(own, FunctionType):
            own.__code__, own.__defaults__ = function.__code__, function.__defaults__
            own.__kwdefaults__ = function.__kwdefaults__
        elif isinstance(old, ModuleType) and not name.startswith("__"):
            setattr(old, name, value)


def activity_marker(pid: int) -> object:
    """Return a value that changes while the process is busy, however slow it is.

    The value stays the same while the process sleeps, even if it wakes briefly to poll.
    """
    state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return state if state == "S" else time.monotonic()


def has_children(pid: int) -> bool:
    return subprocess.run(["pgrep", "-P", str(pid)], stdout=subprocess.DEVNULL).returncode == 0


class MutationRun:
    """A pytest plugin that collects the tests once and forks a process to run them for each mutant.

    Hangs are detected by process state instead of elapsed time, because everything is slow on a busy machine.
    """

    def __init__(self, core: Core) -> None:
        self.mutants = list(mutants(core))
        self.killed: int | None = None
        self.names: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Exit the child with the number of the test that detected the mutant."""
        if report.failed:
            os._exit(1 + self.names.index(report.nodeid) % 255)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """Return True in the parent when all mutants are done, and None in each child so that pytest runs the tests."""
        self.names = [item.nodeid for item in session.items]
        pid = os.fork()
        if not pid:
            return None
        _, status, used = os.wait4(pid, 0)
        if status:
            return True
        cpu_limit = int(5 + 2 * (used.ru_utime + used.ru_stime))
        self.killed = 0
        waiting, running = self.mutants[::-1], dict[int, str]()
        activity: dict[int, tuple[object, float]] = {}
        while waiting or running:
            if waiting and len(running) < len(os.sched_getaffinity(0)):
                fault, path, code = waiting.pop()
                pid = os.fork()
                if not pid:
                    resource.setrlimit(resource.RLIMIT_CPU, (cpu_limit, cpu_limit))
                    install_mutant(path, code)
                    return None
                running[pid] = fault
                continue
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid:
                self._record_result(session, running.pop(pid), os.waitstatus_to_exitcode(status))
                continue
            time.sleep(0.05)
            for pid in running:
                marker, now = activity_marker(pid), time.monotonic()
                if activity.get(pid, ("", now))[0] != marker:
                    activity[pid] = (marker, now)
                elif now - activity[pid][1] > HANGS_AFTER and not has_children(pid):
                    os.kill(pid, signal.SIGKILL)
        return True

    def _record_result(self, session: pytest.Session, fault: str, found_by: int) -> None:
        assert self.killed is not None
        if found_by == 0:
            why = next((f"  ({why})" for pattern, why in EQUIVALENT.items() if re.search(pattern, fault)), "")
            print(f"  {fault}{why}", file=sys.__stdout__, flush=True)
            return
        self.killed += 1
        # Run this test first next time: the next mutant is nearby, so the same test usually detects it.
        session.items.sort(key=lambda item: item.nodeid != self.names[found_by - 1])


def main() -> int:
    only = [Phase.explicit, Phase.generate]
    settings.register_profile(
        "mutate", deadline=None, derandomize=True, phases=only, suppress_health_check=[HealthCheck.too_slow]
    )
    table = [f"{'core':20}{'mutants':>9}{'killed':>9}{'per cent':>9}"]
    enough = True
    for core in CORES:
        if os.environ.get("CORE", "") not in core.name:
            continue
        print(f"{core.name}, survivors:", flush=True)
        plugin, parent = MutationRun(core), os.getpid()
        tests = [str(path) for pattern in core.tests.split() for path in sorted(Path("tests/unit").glob(pattern))]
        with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
            status = pytest.main(
                ["-xqsp", "no:cacheprovider", "--tb=no", "--timeout=0", "--hypothesis-profile=mutate", *tests],
                [plugin],
            )
        if os.getpid() != parent:
            os._exit(status)
        faulthandler.cancel_dump_traceback_later()  # tests/conftest.py set this timer to end the process
        if plugin.killed is None:
            print(f"{core.name}: the tests fail without a mutation: pytest {' '.join(tests)}", file=sys.stderr)
            return 2
        total, killed = len(plugin.mutants), plugin.killed
        table.append(f"{core.name:20}{total:9}{killed:9}{100 * killed / total:9.1f}")
        enough = enough and 100 * killed >= GOAL * total
    print("", *table, sep="\n")
    return 0 if enough else 1


if __name__ == "__main__":
    result = main()
    sys.stdout.flush()
    os._exit(result)  # after a fork, gRPC would wait forever for its threads
