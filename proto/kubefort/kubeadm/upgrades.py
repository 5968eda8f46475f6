"""Which version may follow which, by kubernetes.io/releases/version-skew-policy. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil

from kubefort.errors import InvalidInput
from kubefort.model.versions import NEWEST, Version, rules


def sort_key(version: Version) -> tuple[int, int, bool, tuple[tuple[bool, int | str], ...]]:
    """Sorts versions: v1.36.0-rc.2 before v1.36.0-rc.10 before v1.36.0 before v1.36.1."""
    parts = version.suffix.lstrip("-+").replace("+", ".").split(".") if version.suffix else []
    key = tuple((False, int(part)) if part.isdigit() else (True, part) for part in parts)
    return version.minor, version.patch, not version.suffix.startswith("-"), key


def blocker(current: Version, target: Version, kubelets: Iterable[tuple[str, Version]] = ()) -> str:
    """Why a control plane at `current` may not go to `target`, "" where it may. `kubelets`: host's name, version."""
    if sort_key(target) < sort_key(current):
        return f"{target} is older than {current}, and a cluster's data are not made for going back"
    if target.minor > current.minor + 1:
        return f"from {current} to {target} are {target.minor - current.minor} minor versions: one at a time"
    skew = rules(target).kubelet_skew
    for host, version in kubelets:
        if (version.minor, version.patch) > (target.minor, target.patch):
            return f"the kubelet of {host} has {version}, and none may be newer than its API server"
        if target.minor - version.minor > skew:
            return f"the kubelet of {host} has {version}, and API servers of {target} serve at most {skew} minors back"
    return ""


def max_unavailable_count(text: str, hosts: int) -> int:
    """How many of so many hosts may be away: "2", or "25%" rounded up; at least one. Raises InvalidInput."""
    number, per_cent = text.strip().removesuffix("%"), text.strip().endswith("%")
    if not number.isdigit() or int(number) < 1 or (per_cent and int(number) > 100):
        raise InvalidInput(f"{text!r} is no number of hosts", "write it like 1, 3 or 25%")
    hosts = max(hosts, 1)
    return min(hosts, ceil(hosts * int(number) / 100) if per_cent else int(number))


def batches(hosts: Iterable[str], max_unavailable: str) -> tuple[tuple[str, ...], ...]:
    """Hosts in groups of as many as may be away at once, in the order given. Raises InvalidInput."""
    names = tuple(hosts)
    size = max_unavailable_count(max_unavailable, len(names))
    return tuple(names[start : start + size] for start in range(0, len(names), size))


def untested_version_warning(target: Version) -> str:
    """A warning for a minor that is newer than all we know."""
    if not rules(target).beyond_table:
        return ""
    return f"{target} is newer than all that this Kubefort knows (1.{NEWEST}): it is treated like 1.{NEWEST}"
