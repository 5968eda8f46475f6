"""Upgrade rules from kubernetes.io/releases/version-skew-policy. This module does no I/O."""

import re
from collections.abc import Callable, Iterable, Sequence
from math import ceil

from kubefort.errors import InvalidInput
from kubefort.model.text import is_number
from kubefort.model.versions import DEFAULT, NEWEST, Version, minor_only, parse, pinned, rules

KUBELET_SKEW = 3
"""The number of minor versions that a kubelet may be behind the API server."""


def sort_key(version: Version) -> tuple[int, int, bool, tuple[tuple[bool, int | str], ...]]:
    """Return a key that sorts v1.36.0-rc.2 before v1.36.0-rc.10 before v1.36.0 before v1.36.1."""
    is_release = not version.suffix.startswith("-")
    identifiers = version.suffix.lstrip("-+").replace("+", ".").split(".") if version.suffix else []
    # As in Semantic Versioning, numbers compare by value and sort before words.
    suffix_key = tuple((False, int(part)) if is_number(part) else (True, part) for part in identifiers)
    return version.minor, version.patch, is_release, suffix_key


def newest_patch(wanted: str, versions: Iterable[str]) -> str | None:
    """Return the newest of `versions` that `wanted` stands for, or None. Raises InvalidInput.

    `wanted` is a full version, or a minor version such as v1.36. A release is preferred to a pre-release.
    """
    minor = minor_only(wanted)
    exact = parse(wanted) if minor is None else None
    matching = [version for version in map(parse, versions) if version == exact or version.minor == minor]
    if not matching:
        return None
    releases = [version for version in matching if not version.suffix.startswith("-")]
    return str(max(releases or matching, key=sort_key))


def blocker(current: Version, target: Version, kubelets: Iterable[tuple[str, Version]] = ()) -> str | None:
    """Return why `current` cannot be upgraded to `target`, or None. `kubelets` holds (host name, version) pairs."""
    if sort_key(target) < sort_key(current):
        return f"{target} is older than {current}, and downgrades are not supported"
    if target.minor > current.minor + 1:
        return f"{target} is {target.minor - current.minor} minor versions ahead of {current}; upgrade one at a time"
    for host, version in kubelets:
        if (version.minor, version.patch) > (target.minor, target.patch):
            return f"kubelet on {host} is {version} and must not be newer than the API server ({target})"
        if target.minor - version.minor > KUBELET_SKEW:
            return f"kubelet on {host} is {version}, more than {KUBELET_SKEW} minor versions behind {target}"
    return None


def max_unavailable_count(text: str, hosts: int) -> int:
    """Convert "2" or "25%" (rounded up) to a number of hosts between 1 and `hosts`. Raises InvalidInput.

    An empty text means that the operator set no limit. Batches then grow up to a tenth of the hosts, rounded down.
    """
    if not text:
        return max(1, hosts // 10)
    digits = text.strip().removesuffix("%")
    is_percentage = text.strip().endswith("%")
    if not re.fullmatch("[0-9]{1,9}", digits) or int(digits) < 1 or (is_percentage and int(digits) > 100):
        raise InvalidInput(f"{text!r} is not a number or percentage of hosts", "use a value such as 1, 3 or 25%")
    hosts = max(hosts, 1)
    count = ceil(hosts * int(digits) / 100) if is_percentage else int(digits)
    return min(hosts, count)


def batches(
    groups: Iterable[Sequence[str]], first: int, most: int, limit: Callable[[str, int], int] = lambda host, size: size
) -> list[tuple[str, ...]]:
    """Split each group of hosts into batches, in order.

    The size starts at `first` and doubles after each full batch, up to `most`. It carries over to the next group.
    `limit` takes the first host of a batch and that size, and returns how many hosts the batch may have.
    """
    result = []
    size = first
    for group in groups:
        start = 0
        while start < len(group):
            batch = tuple(group[start : start + limit(group[start], size)])
            result.append(batch)
            start += len(batch)
            if len(batch) == size:
                size = min(most, 2 * size)
    return result


def require_workload_patterns(patterns: Sequence[str]) -> None:
    """Raise InvalidInput unless each of at most 100 shell patterns has the form NAMESPACE or NAMESPACE/NAME."""
    if len(patterns) > 100:
        raise InvalidInput(f"found {len(patterns)} workloads to ignore, expected at most 100", "name their namespaces")
    for pattern in patterns:
        if not re.fullmatch(r"[-a-z0-9*?]{1,63}(/[-.a-z0-9*?]{1,253})?", pattern):
            raise InvalidInput(f"{pattern[:100]!r} is not NAMESPACE or NAMESPACE/NAME", "use a value such as shop/web")


def untested_version_warning(target: Version) -> str | None:
    """Return a warning if `target` is newer than every minor version that Kubefort's tests have run, or else None."""
    if rules(target).beyond_table:
        return f"{target} is newer than 1.{NEWEST}, the newest version that Kubefort knows, and is treated as that"
    if target.minor > parse(pinned(DEFAULT)).minor:
        return f"{target} has never run in Kubefort's tests; the newest version that has is {DEFAULT}"
    return None
