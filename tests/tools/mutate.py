"""`make mutate`: small faults in the pure cores, one at a time: do the core's own unit tests find them?

Code of our own, as mutmut changes nothing outside functions, where our tables are, and cosmic-ray starts a Python for
each mutant, which takes longer than the tests. Texts, types and logging stay as they are.
"""

from __future__ import annotations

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

SAME = {
    r"vip/machine.py:\d+: [GL]tE? ->": "no two times, and no two routers' addresses, are equal",
    r"runner.py:\d+: 100 ->": "how many are kept is a choice",
    r"memory.trim": "it gives memory back, and changes nothing else",
    r"return None -> pass": "so does the end of a function",
}
"""Survivors that no test can tell from what is right, and why."""


class Core(NamedTuple):
    """Source files to mutate, and the tests that must detect the mutants.

    `tests` holds glob patterns below tests/unit, separated by spaces. If `functions` is set, only functions whose name
    contains it are mutated.
    """

    name: str
    files: str
    tests: str
    functions: str = ""


CORES = (
    Core("VRRP codec", "agent/kubefort_agent/vip/codec.py", "vip/test_codec.py"),
    Core("VRRP state machine", "agent/kubefort_agent/vip/machine.py", "vip/test_machine*.py"),
    Core(
        "quorum guard",
        "coordinator/kubefort_coordinator/clients/etcd/quorum.py",
        "coordinator/clients/etcd/test_quorum.py",
    ),
    Core(
        "versions", "proto/kubefort/model/versions.py", "shared/model/test_versions.py shared/kubeadm/test_upgrades.py"
    ),
    Core("skew", "proto/kubefort/kubeadm/upgrades.py", "shared/kubeadm/test_upgrades.py"),
    Core("phase runner", "coordinator/kubefort_coordinator/engine/runner.py", "coordinator/engine/test_runner*.py"),
    Core("resources' diffs", "agent/kubefort_agent/resources/*.py", "agent/resources/test_*.py", "diff"),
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


def others(parent: ast.AST, field: str, node: ast.AST) -> Iterator[ast.AST]:
    """What may stand in the node's place."""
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


def left_alone(parent: ast.AST, field: str, node: ast.AST) -> bool:
    """Types and how classes are made, which mypy checks, and what is said, be it to people or to the log; defaults of
    msgspec's structs, which cannot be changed once they are made."""
    match parent, node:
        case ast.ClassDef(bases=[ast.Attribute(attr="Struct")]), ast.AnnAssign():
            return True
        case (_, ast.JoinedStr() | ast.Expr(value=ast.Constant())) | (ast.ClassDef(), ast.keyword()):
            return True
        case _, ast.Expr(value=ast.Call(func=ast.Attribute(value=ast.Name(id="LOG")))):
            return True
    return field in ("annotation", "returns", "decorator_list")


def faults(parent: ast.AST) -> Iterator[str]:
    """Line and kind of each fault, which is in the tree until the next one is asked for."""
    for field, value in ast.iter_fields(parent):
        holder: Any = value if isinstance(value, list) else vars(parent)
        for key in range(len(value)) if isinstance(value, list) else (field,):
            node = holder[key]
            if not isinstance(node, ast.AST) or left_alone(parent, field, node):
                continue
            for other in others(parent, field, node):
                holder[key] = ast.fix_missing_locations(ast.copy_location(other, node))
                before, after = (ast.unparse(each) or type(each).__name__ for each in (node, other))
                yield f"{getattr(node, 'lineno', 0) or getattr(parent, 'lineno', 0)}: {before} -> {after}"
            holder[key] = node
            yield from faults(node)


def mutants(core: Core) -> Iterator[tuple[str, str, CodeType]]:
    """What the fault is, the file's absolute path, and its code with the fault."""
    for file in sorted(Path().glob(core.files)):
        tree = ast.parse(file.read_text())
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        for part in [node for node in functions if core.functions in node.name] if core.functions else [tree]:
            for fault in faults(part):
                yield f"{file}:{fault}", str(file.resolve()), compile(tree, file, "exec")


def put_in_place(path: str, code: CodeType) -> None:
    """Let the module that was imported from there do what this code says."""
    module = next(each for each in sys.modules.values() if getattr(each, "__file__", None) == path)
    mutant = ModuleType(module.__name__)
    exec(code, vars(mutant))
    _take_over(module, mutant)


def _take_over(old: Any, new: Any) -> None:
    """Functions and classes stay the same objects, as others have imported them."""
    for name, value in list(vars(new).items()):
        mine = vars(old).get(name)
        if isinstance(value, type) and value.__module__ == old.__name__:
            _take_over(mine, value)
            continue
        function, own = (getattr(each, "fget", None) or getattr(each, "__func__", each) for each in (value, mine))
        if isinstance(function, FunctionType) and isinstance(own, FunctionType):
            own.__code__, own.__defaults__ = function.__code__, function.__defaults__
            own.__kwdefaults__ = function.__kwdefaults__
        elif isinstance(old, ModuleType) and not name.startswith("__"):
            setattr(old, name, value)


def sign_of_life(pid: int) -> object:
    """Another one while the process has something to do, however slowly; the same while it only sleeps, also where it
    looks now and then whether what it waits for has come."""
    state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return state if state == "S" else time.monotonic()


def has_children(pid: int) -> bool:
    return subprocess.run(["pgrep", "-P", str(pid)], stdout=subprocess.DEVNULL).returncode == 0


class SelfUpgradeSpec:
    """A plugin of pytest: for each mutant, a process that runs the tests which were collected once.

    Those that hang are known by what they do, and not by the time they take: on a busy machine everybody is late.
    """

    def __init__(self, core: Core) -> None:
        self.mutants = list(mutants(core))
        self.killed: int | None = None
        self.names: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """A child ends with the number of the test that found its fault."""
        if report.failed:
            os._exit(1 + self.names.index(report.nodeid) % 255)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        """True when all is done; None in each child, where pytest goes on and runs the tests."""
        self.names = [item.nodeid for item in session.items]
        pid = os.fork()
        if not pid:
            return None
        _, status, used = os.wait4(pid, 0)
        if status:
            return True
        most = int(5 + 2 * (used.ru_utime + used.ru_stime))
        self.killed = 0
        waiting, running = self.mutants[::-1], dict[int, str]()
        signs: dict[int, tuple[object, float]] = {}
        while waiting or running:
            if waiting and len(running) < len(os.sched_getaffinity(0)):
                fault, path, code = waiting.pop()
                pid = os.fork()
                if not pid:
                    resource.setrlimit(resource.RLIMIT_CPU, (most, most))
                    put_in_place(path, code)
                    return None
                running[pid] = fault
                continue
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid:
                self._judge(session, running.pop(pid), os.waitstatus_to_exitcode(status))
                continue
            time.sleep(0.05)
            for pid in running:
                sign, now = sign_of_life(pid), time.monotonic()
                if signs.get(pid, ("", now))[0] != sign:
                    signs[pid] = (sign, now)
                elif now - signs[pid][1] > HANGS_AFTER and not has_children(pid):
                    os.kill(pid, signal.SIGKILL)
        return True

    def _judge(self, session: pytest.Session, fault: str, found_by: int) -> None:
        assert self.killed is not None
        if found_by == 0:
            why = next((f"  ({why})" for pattern, why in SAME.items() if re.search(pattern, fault)), "")
            print(f"  {fault}{why}", file=sys.__stdout__, flush=True)
            return
        self.killed += 1
        # First for the next one, which is near by: most are found at once.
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
        self_upgrade, parent = SelfUpgradeSpec(core), os.getpid()
        tests = [str(path) for pattern in core.tests.split() for path in sorted(Path("tests/unit").glob(pattern))]
        with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
            status = pytest.main(
                ["-xqsp", "no:cacheprovider", "--tb=no", "--timeout=0", "--hypothesis-profile=mutate", *tests],
                [self_upgrade],
            )
        if os.getpid() != parent:
            os._exit(status)
        faulthandler.cancel_dump_traceback_later()  # which tests/conftest.py began, to end this process
        if self_upgrade.killed is None:
            print(f"{core.name}: its tests fail without any fault: pytest {' '.join(tests)}", file=sys.stderr)
            return 2
        total, killed = len(self_upgrade.mutants), self_upgrade.killed
        table.append(f"{core.name:20}{total:9}{killed:9}{100 * killed / total:9.1f}")
        enough = enough and 100 * killed >= GOAL * total
    print("", *table, sep="\n")
    return 0 if enough else 1


if __name__ == "__main__":
    result = main()
    sys.stdout.flush()
    os._exit(result)  # gRPC, where it was forked, would wait for its threads for ever
