"""Upgrade rules from kubernetes.io/releases/version-skew-policy. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from math import ceil

from kubefort.errors import InvalidInput
from kubefort.model.text import is_number
from kubefort.model.versions import DEFAULT, NEWEST, Version, minor_only, parse, pinned, rules

KUBELET_SKEW = 3
"""The number of minor versions that a kubelet may be behind the API server."""


def sort_key(version: Version) -> tuple[int, int, bool, tuple[tuple[bool, int | str], ...]]:
    """Return a key that sorts v1.36.0-rc.2 before v1.36.0-rc.10 before v1.36.0 before v1.36.1."""
    parts = version.suffix.lstrip("-+").replace("+", ".").split(".") if version.suffix else []
    key = tuple((False, int(part)) if is_number(part) else (True, part) for part in parts)
    return version.minor, version.patch, not version.suffix.startswith("-"), key


def newest_patch(wanted: str, versions: Iterable[str]) -> str:
    """Return the newest of `versions` that `wanted` stands for, or "". Raises InvalidInput.

    `wanted` is a full version, or a minor version such as v1.36. A release is preferred to a pre-release.
    """
    minor = minor_only(wanted)
    exact = parse(wanted) if minor is None else None
    found = (each for each in map(parse, versions) if each == exact or each.minor == minor)
    return str(max(found, key=lambda each: (not each.suffix.startswith("-"), sort_key(each)), default=""))


def blocker(current: Version, target: Version, kubelets: Iterable[tuple[str, Version]] = ()) -> str:
    """Return why `current` cannot be upgraded to `target`, or "". `kubelets` holds (host name, version) pairs."""
    if sort_key(target) < sort_key(current):
        return f"{target} is older than {current}, and downgrades are not supported"
    if target.minor > current.minor + 1:
        return f"{target} is {target.minor - current.minor} minor versions ahead of {current}; upgrade one at a time"
    for host, version in kubelets:
        if (version.minor, version.patch) > (target.minor, target.patch):
            return f"kubelet on {host} is {version} and must not be newer than the API server ({target})"
        if target.minor - version.minor > KUBELET_SKEW:
            return f"kubelet on {host} is {version}, more than {KUBELET_SKEW} minor versions behind {target}"
    return ""


def max_unavailable_count(text: str, hosts: int) -> int:
    """Convert "2" or "25%" (rounded up) to a number of hosts between 1 and `hosts`. Raises InvalidInput.

    "" is the limit of batches that grow: a tenth of the hosts, rounded down.
    """
    if not text:
        return max(1, hosts // 10)
    number = text.strip().removesuffix("%")
    per_cent = text.strip().endswith("%")
    if not re.fullmatch("[0-9]{1,9}", number) or int(number) < 1 or (per_cent and int(number) > 100):
        raise InvalidInput(f"{text!r} is not a number or percentage of hosts", "use a value such as 1, 3 or 25%")
    hosts = max(hosts, 1)
    return min(hosts, ceil(hosts * int(number) / 100) if per_cent else int(number))


def batches(groups: Iterable[Sequence[str]], first: int, most: int) -> list[tuple[str, ...]]:
    """Split each group of hosts into batches, in order. Their size is `first`, and doubles after each full one."""
    found = []
    size = first
    for group in groups:
        start = 0
        while batch := tuple(group[start : start + size]):
            found.append(batch)
            start += len(batch)
            size = min(most, 2 * size) if len(batch) == size else size
    return found


def require_workload_patterns(patterns: Sequence[str]) -> None:
    """Raise InvalidInput unless each of at most 100 shell patterns has the form NAMESPACE or NAMESPACE/NAME."""
    if len(patterns) > 100:
        raise InvalidInput(f"found {len(patterns)} workloads to ignore, expected at most 100", "name their namespaces")
    for each in patterns:
        if not re.fullmatch(r"[-a-z0-9*?]{1,63}(/[-.a-z0-9*?]{1,253})?", each):
            raise InvalidInput(f"{each[:100]!r} is not NAMESPACE or NAMESPACE/NAME", "use a value such as shop/web")


def untested_version_warning(target: Version) -> str:
    """Return a warning if `target` is newer than every minor version that a cluster has run, otherwise ""."""
    if rules(target).beyond_table:
        return f"{target} is newer than 1.{NEWEST}, the newest version that Kubefort knows, and is treated as that"
    if target.minor > parse(pinned(DEFAULT)).minor:
        return f"{target} has never run in Kubefort's tests; the newest version that has is {DEFAULT}"
    return ""
