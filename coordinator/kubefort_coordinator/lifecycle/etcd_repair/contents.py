"""Find out which kinds of objects take the most bytes in etcd.

etcd reports no sizes, so the values must be read. That is bounded by TIME_S and READ_BYTES. What is left unread is
estimated from its number of keys, and from the values next to it. Keys have these forms:

    /registry/PLURAL/[NAMESPACE/]NAME          most built-in resources
    /registry/GROUP/PLURAL/[NAMESPACE/]NAME    custom resources and some others; a group always has a dot
    /kubefort/..., /kubefort-marker/...        the coordinator state, and the marks of the data's age
"""

import asyncio
import contextlib
import re
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from kubefort.errors import KubefortError

from kubefort_coordinator.core.clients.etcd.client import EtcdClient

TIME_S = 12.0
READ_BYTES = 256 << 20
MAX_KINDS = 2000
PAGE_KEYS = 16
"""The keys of one request. With values of at most 1.5 MiB, this bounds the memory here and in etcd."""
REQUEST_COST_BYTES = 256 << 10
"""When the kinds take turns, a request counts like reading this much."""
KINDS_SHOWN = 3

OWN_STATE = "Kubefort's state"
OTHER_KEYS = "other keys"

# The creator of a CustomResourceDefinition chooses these names, so only DNS names are ever shown.
_KIND = re.compile(rb"/registry/((?:[a-z0-9-]{1,63}\.[a-z0-9.-]{1,251}/)?[a-z0-9-]{1,63})/")
_RESOURCE_NAMES = {"minions": "nodes", "controllers": "replicationcontrollers", "ingress": "ingresses"}
"""The resources that Kubernetes stores under another name."""
_REGISTRY = b"/registry/"
_KUBEFORT = b"/kubefort"
_AFTER_KUBEFORT = b"/kubefort0"
_FIRST_KEY = b"\0"
_NO_END = b"\0"
"""As the end of a range, this means all later keys."""


class KindSize(NamedTuple):
    """The bytes in the current keys and values of one kind.

    `is_estimate` means that not all were read. If none was, `size` and `keys` are 0.
    """

    name: str
    size: int
    keys: int
    is_estimate: bool = False

    @property
    def is_unread(self) -> bool:
        return self.is_estimate and not self.keys


class _UnreadRange(NamedTuple):
    """The keys from `first` up to, but not including, `end`. `mean_size` is a guess, or None before the first read."""

    first: bytes
    end: bytes
    keys: int = 0
    mean_size: float | None = None


@dataclass
class _KindTally:
    """What has been read of one kind, and what is left."""

    unread: deque[_UnreadRange]
    size: int = 0
    keys: int = 0
    requests: int = 0

    @property
    def cost(self) -> int:
        return self.size + self.requests * REQUEST_COST_BYTES


async def largest_kinds(etcd: EtcdClient) -> list[KindSize]:
    """Return the kinds in etcd, the largest first. If etcd stops responding, return what is known by then."""
    tallies: dict[str, _KindTally] = {}
    _add_range(tallies, OWN_STATE, _KUBEFORT, _AFTER_KUBEFORT)
    _add_range(tallies, OTHER_KEYS, _FIRST_KEY, _KUBEFORT)
    _add_range(tallies, OTHER_KEYS, _AFTER_KUBEFORT, _REGISTRY)
    _add_range(tallies, OTHER_KEYS, _end_of(_REGISTRY), _NO_END)
    with contextlib.suppress(TimeoutError, KubefortError):
        async with asyncio.timeout(TIME_S):
            await _find_kinds(etcd, tallies)
            await _read_in_turns(etcd, list(tallies.values()))
    kinds = [_total(name, tally) for name, tally in tallies.items()]
    may_have_keys = [kind for kind in kinds if kind.keys or kind.is_unread]
    return sorted(may_have_keys, key=lambda kind: kind.size, reverse=True)


def describe(kinds: list[KindSize]) -> str:
    """Name the first kinds, such as "example.com/widgets (39 MiB in 45 keys), events (about 1.2 MiB in 1,489 keys)"."""
    measured = [kind for kind in kinds if not kind.is_unread]
    if not measured:
        return "unknown"
    descriptions = []
    for kind in measured[:KINDS_SHOWN]:
        about = "about " if kind.is_estimate else ""
        noun = "key" if kind.keys == 1 else "keys"
        descriptions.append(f"{kind.name} ({about}{kind.size / 2**20:,.1f} MiB in {kind.keys:,} {noun})")
    caveat = "; some kinds could not be read" if len(measured) < len(kinds) else ""
    return ", ".join(descriptions) + caveat


async def _find_kinds(etcd: EtcdClient, tallies: dict[str, _KindTally]) -> None:
    """Add the kinds under /registry/, with one request for each. Those beyond the limits count as OTHER_KEYS."""
    first = _REGISTRY
    end = _end_of(_REGISTRY)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TIME_S / 2):
            for _ in range(MAX_KINDS):
                page = await etcd.page(first, end, limit=1, keys_only=True)
                if not page.kvs:
                    return
                key = page.kvs[0].key
                name, end_of_kind = _kind_of(key)
                _add_range(tallies, name, key, end_of_kind)
                first = end_of_kind
    _add_range(tallies, OTHER_KEYS, first, end)


def _kind_of(key: bytes) -> tuple[str, bytes]:
    """Return the name of the kind of a key under /registry/, and the first key after that kind."""
    match = _KIND.match(key)
    if match is None:
        return OTHER_KEYS, key + b"\0"
    name = match[1].decode()
    return _RESOURCE_NAMES.get(name, name), _end_of(match[0])


async def _read_in_turns(etcd: EtcdClient, tallies: list[_KindTally]) -> None:
    """Read until nothing is left or READ_BYTES are used up. The kind that has cost the least so far goes next."""
    read_bytes = 0
    unfinished = list(tallies)
    while unfinished and read_bytes < READ_BYTES:
        tally = min(unfinished, key=lambda candidate: candidate.cost)
        read_bytes += await _read_page(etcd, tally)
        if not tally.unread:
            unfinished.remove(tally)


async def _read_page(etcd: EtcdClient, tally: _KindTally) -> int:
    """Read the next keys of a kind, and return their size.

    Objects in one namespace tend to be alike, so the rest of a namespace waits until the other ones were sampled.
    """
    unread = tally.unread[0]
    page = await etcd.page(unread.first, unread.end, limit=PAGE_KEYS)
    sizes = {entry.key: len(entry.key) + len(entry.value) for entry in page.kvs}
    page_bytes = sum(sizes.values())
    keys_left = page.count - len(sizes)

    rest_of_directory = None
    later_directories = None
    if sizes and keys_left > 0:
        last_key = max(sizes)
        directory = last_key[: last_key.rfind(b"/") + 1]
        next_key = last_key + b"\0"
        boundary = unread.end
        keys_in_directory = keys_left
        if directory and (unread.end == _NO_END or _end_of(directory) < unread.end):
            boundary = _end_of(directory)
            keys_in_directory = await etcd.count_range(next_key, boundary)
        if keys_in_directory:
            neighbors = [size for key, size in sizes.items() if key.startswith(directory)]
            rest_of_directory = _UnreadRange(next_key, boundary, keys_in_directory, sum(neighbors) / len(neighbors))
        if keys_left > keys_in_directory:
            later_directories = _UnreadRange(boundary, unread.end, keys_left - keys_in_directory)

    # The tally changes only after the last request, so that it is consistent if the time runs out.
    tally.unread.popleft()
    if later_directories:
        tally.unread.appendleft(later_directories)
    if rest_of_directory:
        tally.unread.append(rest_of_directory)
    tally.size += page_bytes
    tally.keys += len(sizes)
    tally.requests += 1
    return page_bytes


def _total(name: str, tally: _KindTally) -> KindSize:
    """Add up what was read of a kind, and the estimates for the rest."""
    mean_of_kind = tally.size / tally.keys if tally.keys else 0.0
    size = float(tally.size)
    keys = tally.keys
    for unread in tally.unread:
        mean_size = mean_of_kind if unread.mean_size is None else unread.mean_size
        size += unread.keys * mean_size
        keys += unread.keys
    return KindSize(name, round(size), keys, is_estimate=bool(tally.unread))


def _add_range(tallies: dict[str, _KindTally], name: str, first: bytes, end: bytes) -> None:
    tally = tallies.setdefault(name, _KindTally(deque()))
    tally.unread.append(_UnreadRange(first, end))


def _end_of(directory: bytes) -> bytes:
    """Return the first key after those in a directory, which ends with a slash. "0" is the character after "/"."""
    return directory[:-1] + b"0"
