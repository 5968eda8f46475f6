"""Parse the API server metrics that upgrade checks use, from the Prometheus text format. No I/O."""

from collections.abc import Iterator
from dataclasses import dataclass

from prometheus_client.parser import text_string_to_metric_families


@dataclass(frozen=True)
class Requests:
    """The number of resource requests since a server started, and how many of them failed with a server error."""

    answered: int = 0
    failed: int = 0

    def since(self, before: Requests) -> Requests:
        """Return the increase since `before`, or the full counts if the server has restarted since."""
        if self.answered < before.answered or self.failed < before.failed:
            return self
        return Requests(self.answered - before.answered, self.failed - before.failed)

    def __add__(self, other: Requests) -> Requests:
        return Requests(self.answered + other.answered, self.failed + other.failed)


@dataclass(frozen=True)
class DeprecatedApi:
    """A deprecated API requested since the server started. `removed` is the first release without it, like 1.25."""

    group: str
    version: str
    resource: str
    removed: str

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version


def requests(text: str) -> Requests:
    """Sum apiserver_request_total, without what fails by design: health checks, evictions and dry runs."""
    answered = 0
    failed = 0
    for labels, value in _samples(text, "apiserver_request_total"):
        is_health_check = not labels.get("resource")
        if is_health_check or labels.get("subresource") == "eviction" or labels.get("dry_run"):
            continue
        answered += int(value)
        if labels.get("code", "").startswith("5"):
            failed += int(value)
    return Requests(answered, failed)


def deprecated(text: str) -> set[DeprecatedApi]:
    """Return the APIs in apiserver_requested_deprecated_apis (1.19 and later) that have a removal release."""
    return {
        DeprecatedApi(labels.get("group", ""), labels["version"], labels["resource"], labels["removed_release"])
        for labels, value in _samples(text, "apiserver_requested_deprecated_apis")
        if value > 0 and labels.get("removed_release")
    }


def _samples(text: str, name: str) -> Iterator[tuple[dict[str, str], float]]:
    """Yield the labels and the value of each line of the metric `name`, such as `name{code="200"} 7`."""
    # The parser would take seconds for all of an API server's lines.
    lines = [line for line in text.splitlines() if line.startswith(f"{name}{{")]
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            yield sample.labels, sample.value
