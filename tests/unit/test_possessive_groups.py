"""A group that repeats possessively must be atomic: write `(?>...)*+`, not `(?:...)*+`.

Both forms mean the same. Python before 3.11.5, which Debian 12 has, matches the second one wrongly (CPython gh-106052),
and redaction then missed secrets. This test also finds the form on a Python without that fault.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.support.paths import REPOSITORY

TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|(?P<open>\((?:\?>)?)|(?P<close>\)(?:(?:[*+?]|\{[\d,]+\})\+)?)")


def plain_possessive_groups(pattern: str) -> Iterator[str]:
    opened = []
    for token in TOKEN.finditer(pattern):
        if token["open"]:
            opened.append(token)
        elif token["close"] and opened and (first := opened.pop())[0] == "(" and token[0] != ")":
            yield pattern[first.start() : token.end()]


@pytest.mark.parametrize(
    ("pattern", "found"),
    [
        (r"x(?:a(?>b)|[)]\))*+", [r"(?:a(?>b)|[)]\))*+"]),
        (r"((ab){1,9}+)", ["(ab){1,9}+"]),
        (r"(?>a(?:b|c))++(?:ab)*(a++)", []),
    ],
)
def test_plain_group_is_found(pattern: str, found: list[str]) -> None:
    assert list(plain_possessive_groups(pattern)) == found


def test_product_has_none() -> None:
    found = [
        f"{path}:{node.lineno}: {group}"
        for part in ("agent", "coordinator", "proto", "packaging")
        for path in (REPOSITORY / part).rglob("*.py")
        if re.search(r"\)(?:[*+?]|\{[\d,]+\})\+", source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
        for group in plain_possessive_groups(node.value)
    ]
    assert found == []
