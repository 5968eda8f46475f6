"""Code never branches on the text of a message, so any message can be reworded without changing behaviour."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

TOP = Path(__file__).parents[2]
PRODUCT = ("agent", "coordinator", "proto", "packaging")

ALLOWED_FILES = {"crash_signatures.py"}  # patterns for the logs of etcd, Kubernetes and the load balancers
ALLOWED = {
    # etcd uses one gRPC status code for several errors
    "Peer URLs already exists",
    "can only promote a learner member",
    "member not found",
    "not enough started members",
    "not leader",
    "not supported for learner",
    "required revision has been compacted",
    # the API server, OpenSSL through gRPC, age, /proc/net/fib_trie, nfpm
    "namespaces ",
    "has expired",
    "not yet valid",
    "xcessive work",
    "/32 host LOCAL",
    "created package:",
    # markers in files on the host
    "# Written by kubefort-agent.",
    "# kubefort: swap is off # ",
}

SEARCH_METHODS = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "partition", "rpartition", "split", "rsplit"),
    *("find", "rfind", "index", "count", "replace", "search", "match", "fullmatch", "findall", "finditer", "sub"),
    "compile",
}
MESSAGE_FIELDS = {"message", "hint", "title", "waiting_for", "why", "what"}
TWO_WORDS = re.compile(r"[A-Za-z]{2,} [a-z]{2,}|[a-z]{2,} [A-Za-z]{2,}")
WORD = re.compile(r"[A-Za-z]{2,}")


def constants_of(tree: ast.Module) -> dict[str, list[str]]:
    """Return the strings in each module-level constant."""
    found = {}
    for node in tree.body:
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name):
                found[target.id] = list(strings(node.value, {}))
    return found


def strings(node: ast.AST, constants: Mapping[str, list[str]]) -> Iterator[str]:
    """Yield the literal text in an expression: strings, parts of f-strings, collections of them, and constants."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif isinstance(node, (ast.Name, ast.Attribute)):
        yield from constants.get(node.id if isinstance(node, ast.Name) else node.attr, ())
    elif isinstance(node, (ast.JoinedStr, ast.FormattedValue, ast.Tuple, ast.List, ast.Set)):
        for child in ast.iter_child_nodes(node):
            yield from strings(child, constants)


def is_message(node: ast.AST) -> bool:
    return (isinstance(node, ast.Attribute) and node.attr in MESSAGE_FIELDS) or ast.unparse(node) == "str(error)"


def matched_text(tree: ast.Module, imported: Mapping[str, list[str]]) -> Iterator[tuple[int, str]]:
    """Yield the line and text of each phrase that is compared or searched for, and of each word sought in a message."""
    constants = {**imported, **constants_of(tree)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            needles = operands = [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in SEARCH_METHODS:
            needles, operands = node.args[:1], [node.func.value, *node.args]
        elif isinstance(node, ast.MatchValue):
            needles = operands = [node.value]
        else:
            continue
        pattern = WORD if any(map(is_message, operands)) else TWO_WORDS
        for needle in needles:
            yield from ((node.lineno, text) for text in strings(needle, constants) if pattern.search(text))


def test_product_code_does_not_match_message_text() -> None:
    paths = [path for top in PRODUCT for path in (TOP / top).rglob("*.py") if "_pb2" not in path.name]
    trees = {path: ast.parse(path.read_text()) for path in paths}
    public: dict[str, list[str]] = {}
    for tree in trees.values():
        for name, texts in constants_of(tree).items():
            if name.isupper() and not name.startswith("_"):
                public.setdefault(name, []).extend(texts)
    found = [
        f"{path.relative_to(TOP)}:{line}: {text!r}"
        for path, tree in trees.items()
        if path.name not in ALLOWED_FILES
        for line, text in matched_text(tree, public)
        if text not in ALLOWED
    ]
    assert len(trees) > 100
    assert found == [], "use a typed reason or an error code; add only third-party output to ALLOWED"


@pytest.mark.parametrize(
    ("code", "flagged"),
    [
        ('"went back" in line', True),
        ('line == f"{host} is paused"', True),
        ('line.startswith(("ok", "not ready"))', True),
        ('re.search("timed out", line)', True),
        ('GONE = "is gone"\nGONE in line', True),
        ("spec.SHARED in line", True),
        ('"paused" in error.message', True),
        ('"paused" in str(error)', True),
        ('match line:\n  case "not ready": pass', True),
        ('each.reason == "PodWillRestart"', False),
        ('error.message.replace("\\n", "and then")', False),
        ('raise Refused("the host is paused")', False),
    ],
)
def test_check_flags_text_matching_and_nothing_else(code: str, flagged: bool) -> None:
    assert bool(list(matched_text(ast.parse(code), {"SHARED": ["shared sentence"]}))) is flagged
