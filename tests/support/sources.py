"""Parse the repository's Python files, for the tests that enforce a rule of the code."""

import ast
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from tests.support.paths import REPOSITORY


def parsed(directories: Iterable[str], only_if: Callable[[str], object]) -> Iterator[tuple[Path, ast.Module]]:
    """Yield the relative path and the syntax tree of each file whose text `only_if` accepts.

    Walking through all trees takes seconds, so `only_if` should reject the files that cannot break the rule.
    """
    for directory in directories:
        for path in sorted((REPOSITORY / directory).rglob("*.py")):
            text = path.read_text()
            if only_if(text):
                yield path.relative_to(REPOSITORY), ast.parse(text)
