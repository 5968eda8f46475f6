"""What an upgrade wants to know of an API server's metrics (Prometheus' text format). Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


@dataclass(frozen=True)
class Requests:
    """How many requests for objects were answered, and how many of them with a server error, since a server began."""

    answered: int = 0
    failed: int = 0

    def since(self, before: Requests) -> Requests:
        """What came after `before`; all of it where the server began anew meanwhile."""
        if self.answered < before.answered or self.failed < before.failed:
            return self
        return Requests(self.answered - before.answered, self.failed - before.failed)

    def __add__(self, other: Requests) -> Requests:
        return Requests(self.answered + other.answered, self.failed + other.failed)


@dataclass(frozen=True)
class DeprecatedApi:
    """An API that somebody asked for since the server began; `removed` is the first minor without it, like 1.25."""

    group: str
    version: str
    resource: str
    removed: str

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version


def requests(text: str) -> Requests:
    """Sums apiserver_request_total. Health checks are no requests for objects: /readyz fails on purpose."""
    answered = failed = 0
    for labels, value in _samples(text, "apiserver_request_total"):
        if labels.get("resource"):
            answered += int(value)
            failed += int(value) if labels.get("code", "").startswith("5") else 0
    return Requests(answered, failed)


def deprecated(text: str) -> set[DeprecatedApi]:
    """Reads apiserver_requested_deprecated_apis (1.19 and above); without those that no release is known to remove."""
    return {
        DeprecatedApi(labels.get("group", ""), labels["version"], labels["resource"], labels["removed_release"])
        for labels, value in _samples(text, "apiserver_requested_deprecated_apis")
        if value > 0 and labels.get("removed_release")
    }


def _samples(text: str, name: str) -> Iterator[tuple[dict[str, str], float]]:
    for line in text.splitlines():
        if line.startswith(f"{name}{{"):
            labels, _, value = line.rpartition("} ")
            yield dict(_LABEL.findall(labels)), float(value.split()[0])
