"""A finding of the validation of cluster.yaml."""

from __future__ import annotations

from dataclasses import dataclass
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
