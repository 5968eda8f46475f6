"""A finding of the validation of cluster.yaml."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Literal

Severity = Literal["error", "warning"]


@dataclass(frozen=True)
class ConfigProblem:
    """An error or warning at `path`, such as hosts[2].role. `at_key` is true if the key is wrong, not its value."""

    path: str
    message: str
    severity: Severity = "error"
    at_key: bool = False

    def __str__(self) -> str:
        return f"{self.path}: {self.message}" if self.path else self.message


def has_errors(problems: Iterable[ConfigProblem]) -> bool:
    """Return whether any of the problems is an error, and not only a warning."""
    return any(problem.severity == "error" for problem in problems)


def below(parent: str, problems: Iterable[ConfigProblem]) -> list[ConfigProblem]:
    """Return problems whose paths are relative to `parent` with their full paths."""
    return [replace(problem, path=f"{parent}.{problem.path}") for problem in problems]
