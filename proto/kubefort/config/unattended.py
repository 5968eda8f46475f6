"""Validate `patches` and `notifications`. No message quotes a URL, which may hold a password."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kubefort.config.problem import ConfigProblem
from kubefort.errors import InvalidInput
from kubefort.model.settings import windows
from kubefort.model.settings.notifications import NotificationSettings
from kubefort.model.settings.patches import PatchSettings

MAX_DELAY_HOURS = 90 * 24
MAX_DESTINATIONS = 10
MAX_ERROR_AFTER_MINUTES = 24 * 60

_SITE = re.compile(r"https?://[^\s/@?#]+(/[^\s@?#]*)?")
_DESTINATION_NAME = re.compile(r"[A-Za-z0-9][-A-Za-z0-9_.]{0,62}")
_DESTINATION_URL = re.compile(rb"[A-Za-z0-9]+://[^\r\n]+")
_HEARTBEAT_URL = re.compile(rb"https?://\S+", re.IGNORECASE)


def window_errors(path: str, texts: Sequence[str]) -> Iterator[ConfigProblem]:
    """Check the maintenance windows at this path of cluster.yaml."""
    for index, text in enumerate(texts):
        try:
            windows.parse(text)
        except InvalidInput as error:
            yield ConfigProblem(f"{path}[{index}]", f"{error.message}; {error.hint}")


def patch_errors(settings: PatchSettings) -> Iterator[ConfigProblem]:
    yield from window_errors("patches.windows", settings.windows)
    if not 0 <= settings.delay_hours <= MAX_DELAY_HOURS:
        yield ConfigProblem("patches.delayHours", f"must be between 0 and {MAX_DELAY_HOURS}")
    sites = {"binariesUrl": settings.binaries_url, "registry": settings.registry, "githubUrl": settings.github_url}
    for name, url in sites.items():
        if not _SITE.fullmatch(url):
            yield ConfigProblem(f"patches.{name}", "must be an http or https URL without a user, a password or a query")


def notification_errors(settings: NotificationSettings) -> Iterator[ConfigProblem]:
    if len(settings.destinations) > MAX_DESTINATIONS:
        message = f"found {len(settings.destinations)} destinations, expected at most {MAX_DESTINATIONS}"
        yield ConfigProblem("notifications.destinations", message)
    name_counts = Counter(destination.name for destination in settings.destinations)
    url_files = {"notifications.heartbeatUrlFile": settings.heartbeat_url_file}
    for index, destination in enumerate(settings.destinations):
        path = f"notifications.destinations[{index}]"
        if not _DESTINATION_NAME.fullmatch(destination.name):
            yield ConfigProblem(f"{path}.name", "use 1 to 63 letters, digits, dots, dashes and underscores")
        elif name_counts[destination.name] > 1:
            yield ConfigProblem(f"{path}.name", f"{destination.name} is listed more than once")
        if not destination.url_file:
            yield ConfigProblem(f"{path}.urlFile", "must name a file")
        url_files[f"{path}.urlFile"] = destination.url_file
    for path, name in url_files.items():
        if "://" in name:
            yield ConfigProblem(path, "found a URL; write it to a file and name that file, because it is a secret")
    if not 1 <= settings.error_after_minutes <= MAX_ERROR_AFTER_MINUTES:
        yield ConfigProblem("notifications.errorAfterMinutes", f"must be between 1 and {MAX_ERROR_AFTER_MINUTES}")


def require_urls(settings: NotificationSettings, directory: Path, contents: Mapping[str, bytes]) -> None:
    """Raise InvalidInput unless each file of `notifications` among those that were read, by name, has one URL."""
    expected = [(entry.url_file, _DESTINATION_URL, "jsons://example.org/alerts") for entry in settings.destinations]
    expected.append((settings.heartbeat_url_file, _HEARTBEAT_URL, "https://example.org/ping"))
    for name, pattern, example in expected:
        if name in contents and not pattern.fullmatch(contents[name].strip()):
            raise InvalidInput(
                f"{directory / name} is not one URL", f"write only the URL to this file, such as {example}"
            )
