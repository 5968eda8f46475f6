"""Read BIRD's control socket. This is the only code that knows BIRD's words; it has run with 2.0.12, 2.17 and 3.1.

BIRD parses packets from the network, so its replies are untrusted input.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from kubefort.errors import KubefortError
from kubefort.model.bounds import is_address, is_network
from kubefort.model.hosts.status import BgpFailure
from kubefort.model.network.bgp import Preference

MAX_REPLY_BYTES = 4 << 20

Phase = Literal["established", "connecting", "idle", "other"]
"""`connecting` waits for the answer to a TCP SYN. `idle` has no interface towards the peer."""

_ERRORS = {
    # From bgp_last_errmsg in BIRD's proto/bgp/bgp.c. "Received" is the peer's notification, and "BGP Error" is BIRD's.
    "Received: Bad peer AS": BgpFailure.LOCAL_AS,
    "BGP Error: Bad peer AS": BgpFailure.PEER_AS,
    "Socket: No route to host": BgpFailure.UNREACHABLE,
    "Socket: Network is unreachable": BgpFailure.UNREACHABLE,
    "Error: Link down": BgpFailure.UNREACHABLE,
    "Error: Neighbor lost": BgpFailure.NOT_ADJACENT,
    "Socket: Connection refused": BgpFailure.REFUSED,
    "Socket: Connection reset by peer": BgpFailure.REJECTED,
    "Socket: Connection closed": BgpFailure.REJECTED,
    "Socket: Broken pipe": BgpFailure.REJECTED,
    "Received: Connection rejected": BgpFailure.REJECTED,
    "Received: Peer de-configured": BgpFailure.REJECTED,
    "Received: Administrative shutdown": BgpFailure.SHUT_DOWN,
    "Error: BFD session down": BgpFailure.TIMED_OUT,
    "BGP Error: Hold timer expired": BgpFailure.TIMED_OUT,
    "Received: Hold timer expired": BgpFailure.TIMED_OUT,
}
_PHASES: dict[str, Phase] = {"Established": "established", "Connect": "connecting", "Idle": "idle"}
_LAST_LINE = re.compile(rb"^\d{4} .*\n\Z", re.MULTILINE)
_CODE = re.compile(r"^(\d{4}[- ]| )", re.MULTILINE)
_ROUTE = re.compile(r"(\S+/\d+) +\w+ \[([a-z]+)[46] .*")
_METRIC = re.compile(r"^\s+(?:Kernel\.metric|krt_metric): (\d{1,10})$", re.MULTILINE)  # BIRD 2, BIRD 3
_ENTRY = re.compile(r"^(\S.*)\n((?:[ \t].*\n)*)", re.MULTILINE)
_STATES = ("Down", "Idle", "Connect", "Active", "Passive", "OpenSent", "OpenConfirm", "Established", "Close")


class Unreadable(KubefortError):
    """BIRD's reply is an error, or has a format that this module does not know."""

    def __init__(self, expected: str, found: str) -> None:
        super().__init__(f"expected {expected}, found {' '.join(found[:400].split())[:200]!r}")


@dataclass(frozen=True)
class Session:
    """A BGP protocol of BIRD.

    Attributes:
        failure: The kind of the last error, which can be old. `error` is its text.
        source: The host's address, which BIRD shows only for an established session.
        changes: The numbers of updates and withdrawals that BIRD has exported.
    """

    name: str
    peer: str
    phase: Phase
    local_as: int
    peer_as: int
    failure: BgpFailure | None = None
    error: str = ""
    exported: int = 0
    changes: tuple[int, ...] = ()
    source: str = ""


async def ask(path: Path, command: str) -> str:
    """Return BIRD's reply without its reply codes. An error is a reply too. Raises OSError, and has no timeout."""
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        await _reply(reader)  # the greeting
        writer.write(f"{command}\n".encode())
        return _CODE.sub("", (await _reply(reader)).decode(errors="replace"))
    finally:
        writer.close()


async def _reply(reader: asyncio.StreamReader) -> bytearray:
    data = bytearray()
    while not _LAST_LINE.match(data, data.rfind(b"\n", 0, -1) + 1):
        chunk = await reader.read(1 << 16)
        if not chunk or len(data) > MAX_REPLY_BYTES:
            raise ConnectionAbortedError("BIRD's reply has no end")
        data += chunk
    return data


def sessions(text: str) -> list[Session]:
    """Parse the reply to `show protocols all`. Raises Unreadable."""
    if not re.match(r"Name +Proto ", text):
        raise Unreadable("a table of protocols", text)
    return [_session(head, body) for head, body in _ENTRY.findall(text) if re.match(r"peer_|\S+ +BGP ", head)]


def _session(head: str, body: str) -> Session:
    fields = dict(re.findall(r"^ +([^:\n]+): +(.*?) *$", body, re.MULTILINE))
    peer = fields.get("Neighbor address", "").partition("%")[0]
    error = fields.get("Last error", "")
    name = re.match(r"\w+", head, re.ASCII)
    state = fields.get("BGP state", "")
    source = fields.get("Source address", "")
    local_as, peer_as = (_numbers(rf"{side} AS: +(\d+)", body) for side in ("Local", "Neighbor"))
    if not (name and is_address(peer) and state in _STATES and peer_as):
        raise Unreadable("a session with its state, address and AS", f"{head} {body}")
    changes = _numbers(r"Export (?:updates|withdraws): .* (\d+)$", body)
    if not changes and state == "Established" and fields.get("State") == "UP":  # changes of routes would go unnoticed
        raise Unreadable("the numbers of exported updates", head)
    return Session(
        name[0],
        peer,
        "other" if "Error wait" in fields else _PHASES.get(state, "other"),
        sum(local_as),
        sum(peer_as),
        _ERRORS.get(error, BgpFailure.OTHER) if error else None,
        error,
        sum(_numbers(r"Routes: .* (\d+) exported", body)),
        changes,
        source if is_address(source) else "",
    )


def _numbers(pattern: str, text: str) -> tuple[int, ...]:
    return tuple(int(each[:18]) for each in re.findall(pattern, text, re.MULTILINE))


def bfd_up(text: str) -> set[str]:
    """Parse the reply to `show bfd sessions`, and return the addresses whose sessions are up."""
    return set(re.findall(r"^([\da-f.:]+) +\S+ +Up ", text, re.MULTILINE))


def routes(text: str) -> dict[str, Preference]:
    """Parse the reply to `show route export NAME all`. Raises Unreadable.

    Only the routes from the kernel have a metric. As in the export filter, a metric without a rank is normal.
    """
    found = {}
    known = {each.value: each for each in Preference}
    for head, body in _ENTRY.findall(text):
        if re.fullmatch(r"Table \w+:", head):
            continue
        route = _ROUTE.fullmatch(head)
        metric = _METRIC.search(body)
        if not route or not is_network(route[1]):
            raise Unreadable("a route", head)
        if not metric and route[2] not in ("pods", "host"):
            raise Unreadable(f"the metric of {route[1]}", body)
        found[route[1]] = known.get(int(metric[1]) if metric else 0, Preference.NORMAL)
    return found
