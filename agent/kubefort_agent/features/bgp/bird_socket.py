"""Read BIRD's control socket. This is the only code that knows BIRD's words; it has run with 2.0.12, 2.17 and 3.1.

BIRD parses packets from the network, so its replies are untrusted input.
"""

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
_ROUTE = re.compile(r"(?P<prefix>\S+/\d+) +\w+ \[(?P<protocol>[a-z]+)[46] .*")
_METRIC = re.compile(r"^\s+(?:Kernel\.metric|krt_metric): (\d{1,10})$", re.MULTILINE)  # BIRD 2, BIRD 3
_ENTRY = re.compile(r"^(\S.*)\n((?:[ \t].*\n)*)", re.MULTILINE)
"""A line that is not indented (the head), and the indented lines after it (the body)."""
_STATES = ("Down", "Idle", "Connect", "Active", "Passive", "OpenSent", "OpenConfirm", "Established", "Close")


class Unreadable(KubefortError):
    """BIRD's reply is an error, or has a format that this module does not know."""

    def __init__(self, expected: str, actual: str) -> None:
        super().__init__(f"expected {expected}, found {' '.join(actual[:400].split())[:200]!r}")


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
    source: str | None = None


async def ask(path: Path, command: str) -> str:
    """Return BIRD's reply without its reply codes. An error is a reply too. Raises OSError, and has no timeout."""
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        await _read_reply(reader)  # the greeting
        writer.write(f"{command}\n".encode())
        return _CODE.sub("", (await _read_reply(reader)).decode(errors="replace"))
    finally:
        writer.close()


async def _read_reply(reader: asyncio.StreamReader) -> bytearray:
    data = bytearray()
    while not _is_complete(data):
        chunk = await reader.read(1 << 16)
        if not chunk or len(data) > MAX_REPLY_BYTES:
            raise ConnectionAbortedError("BIRD's reply has no end")
        data += chunk
    return data


def _is_complete(data: bytearray) -> bool:
    """Return whether the data ends with the last line of a reply, in which a space follows the reply code."""
    last_line_start = data.rfind(b"\n", 0, -1) + 1
    return _LAST_LINE.match(data, last_line_start) is not None


def sessions(text: str) -> list[Session]:
    """Parse the reply to `show protocols all`. Raises Unreadable."""
    if not re.match(r"Name +Proto ", text):
        raise Unreadable("a table of protocols", text)
    return [_parse_session(head, body) for head, body in _ENTRY.findall(text) if re.match(r"peer_|\S+ +BGP ", head)]


def _parse_session(head: str, body: str) -> Session:
    """Parse BIRD's description of one BGP session. Raises Unreadable.

    `head` is its first line, which starts with the session's name. `body` has the indented lines below that, such
    as "BGP state: Established".
    """
    fields = dict(re.findall(r"^ +([^:\n]+): +(.*?) *$", body, re.MULTILINE))
    name = re.match(r"\w+", head, re.ASCII)
    peer = fields.get("Neighbor address", "").partition("%")[0]
    state = fields.get("BGP state", "")
    peer_as_matches = _numbers(r"Neighbor AS: +(\d+)", body)
    if not name or not is_address(peer) or state not in _STATES or not peer_as_matches:
        raise Unreadable("a session with its state, address and AS", f"{head} {body}")
    export_counters = _numbers(r"Export (?:updates|withdraws): .* (\d+)$", body)
    # Without these counters, changes of the routes would go unnoticed.
    if not export_counters and state == "Established" and fields.get("State") == "UP":
        raise Unreadable("the numbers of exported updates", head)

    is_waiting_after_error = "Error wait" in fields
    phase: Phase = "other" if is_waiting_after_error else _PHASES.get(state, "other")
    error = fields.get("Last error", "")
    source = fields.get("Source address", "")
    # An AS appears at most once, so the sum is that number, or 0 if BIRD does not show it.
    return Session(
        name=name[0],
        peer=peer,
        phase=phase,
        local_as=sum(_numbers(r"Local AS: +(\d+)", body)),
        peer_as=sum(peer_as_matches),
        failure=_ERRORS.get(error, BgpFailure.OTHER) if error else None,
        error=error,
        exported=sum(_numbers(r"Routes: .* (\d+) exported", body)),
        changes=export_counters,
        source=source if is_address(source) else None,
    )


def _numbers(pattern: str, text: str) -> tuple[int, ...]:
    """Return the number that each match captures, cut to 18 digits so that it fits into 64 bits."""
    return tuple(int(digits[:18]) for digits in re.findall(pattern, text, re.MULTILINE))


def bfd_up(text: str) -> set[str]:
    """Parse the reply to `show bfd sessions`, and return the addresses whose sessions are up."""
    return set(re.findall(r"^([\da-f.:]+) +\S+ +Up ", text, re.MULTILINE))


def routes(text: str) -> dict[str, Preference]:
    """Parse the reply to `show route export NAME all`. Raises Unreadable.

    Only the routes from the kernel have a metric. As in the export filter, a metric without a rank is normal.
    """
    preferences = {}
    preference_by_metric = {preference.value: preference for preference in Preference}
    for head, body in _ENTRY.findall(text):
        if re.fullmatch(r"Table \w+:", head):
            continue
        route = _ROUTE.fullmatch(head)
        if not route or not is_network(route["prefix"]):
            raise Unreadable("a route", head)
        prefix = route["prefix"]
        is_static = route["protocol"] in ("pods", "host")
        if metric := _METRIC.search(body):
            preferences[prefix] = preference_by_metric.get(int(metric[1]), Preference.NORMAL)
        elif is_static:
            preferences[prefix] = Preference.NORMAL
        else:
            raise Unreadable(f"the metric of {prefix}", body)
    return preferences
