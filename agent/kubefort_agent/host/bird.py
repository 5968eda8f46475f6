"""Read BIRD's control socket. This is the only code that knows BIRD's words; it has run with 2.0.12 and 2.17.

BIRD parses packets from the network, so its replies are untrusted input.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from kubefort.model.bgp import Preference
from kubefort.model.bounds import is_address, is_network
from kubefort.model.status import BgpFailure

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


@dataclass(frozen=True)
class Session:
    """A BGP protocol of BIRD.

    Attributes:
        failure: The kind of the last error, which can be old. `error` is its text.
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
    """Parse the reply to `show protocols all`."""
    found = []
    for name, body in re.findall(r"^(\w+) +BGP .*\n((?:[ \t].*\n)*)", text, re.MULTILINE | re.ASCII):
        fields = dict(re.findall(r"^ +([^:\n]+): +(.*?) *$", body, re.MULTILINE))
        peer, error = fields.get("Neighbor address", "").partition("%")[0], fields.get("Last error", "")
        if is_address(peer):
            found.append(
                Session(
                    name,
                    peer,
                    "other" if "Error wait" in fields else _PHASES.get(fields.get("BGP state", ""), "other"),
                    sum(_numbers(r"Local AS: +(\d+)", body)),
                    sum(_numbers(r"Neighbor AS: +(\d+)", body)),
                    _ERRORS.get(error, BgpFailure.OTHER) if error else None,
                    error,
                    sum(_numbers(r"Routes: .* (\d+) exported", body)),
                    _numbers(r"Export (?:updates|withdraws): .* (\d+)$", body),
                )
            )
    return found


def _numbers(pattern: str, text: str) -> tuple[int, ...]:
    return tuple(int(each[:18]) for each in re.findall(pattern, text, re.MULTILINE))


def bfd_up(text: str) -> set[str]:
    """Parse the reply to `show bfd sessions`, and return the addresses whose sessions are up."""
    return set(re.findall(r"^([\da-f.:]+) +\S+ +Up ", text, re.MULTILINE))


def routes(text: str) -> dict[str, Preference]:
    """Parse the reply to `show route export NAME all`. A pod range has no metric, and so the normal preference."""
    found, known = {}, {str(each.value): each for each in Preference}
    for prefix, body in re.findall(r"^(\S+/\d+) .*\n((?:[ \t].*\n)*)", text, re.MULTILINE):
        if is_network(prefix):
            metric = re.search(r"Kernel\.metric: (\d+)", body)
            found[prefix] = known.get(metric[1] if metric else "", Preference.NORMAL)
    return found
