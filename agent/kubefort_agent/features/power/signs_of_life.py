"""Look for a sign of life on another host. The coordinator may power that host off, so any doubt gives "unknown"."""

from __future__ import annotations

import asyncio
import errno
import math
import os
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

from kubefort.model.reports.health import Life
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link.coordinator_client import CALL_TIMEOUT
from kubefort_agent.system.network.ping import Pinger

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub


TICKS = 40
TICK_S = 0.1
"""A host has this many turns of the event loop to answer, so a pause of this process does not use up its time."""
STALLED_S = 1.0
"""If the turns take this much longer in total, this host is too busy to tell silence from its own delay."""
ROUND_S = 0.25
MAX_KERNEL_S = 60.0
CONTROL_ROUNDS = 3
"""Running hosts must answer in these last rounds, or a fault of this host's own link may have hidden the host."""
_REQUEST = b"GET /healthz HTTP/1.0\r\n\r\n"
"""The kubelet's TLS port answers this with an error, which also takes a running process."""
_NO_ANSWER = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT)


class _Port:
    """Tries to get a response from one TCP port. `error` is a failure that says nothing about the other host."""

    def __init__(self, address: str, number: int) -> None:
        self.state: Literal["silent", "refused", "accepted", "answered"] = "silent"
        self.number = number
        self.error = ""
        self.task = asyncio.create_task(self._ask(address))

    async def _ask(self, address: str) -> None:
        while self.state == "silent":
            try:
                reader, writer = await asyncio.open_connection(address, self.number)
                try:
                    self.state = "accepted"
                    writer.write(_REQUEST)
                    await reader.read(1)
                    self.state = "answered"
                finally:
                    writer.transport.abort()
            except ConnectionRefusedError:
                self.state = "refused"
            except (ConnectionResetError, BrokenPipeError):
                self.state = "answered"
            except OSError as error:
                if error.errno not in _NO_ANSWER:
                    self.error = os.strerror(error.errno) if error.errno else str(error)
                await asyncio.sleep(5 * TICK_S)


def _sign(ports: Sequence[_Port]) -> str:
    """Describe a sign of life, or return "". A frozen host's kernel still accepts and refuses connections."""
    for port in ports:
        if port.state == "answered":
            return f"port {port.number} answers"
    return f"port {ports[0].number} refuses connections" if ports[0].state == "refused" else ""


async def probe(address: str, ports: Sequence[int], controls: Sequence[str]) -> tuple[Life, str]:
    """Return whether the host at an IP address is alive, and the evidence. Takes about 4 seconds unless it is.

    Args:
        ports: The kubelet's port, and then other HTTP ports.
        controls: The addresses of running hosts. If none of them shows a sign of life either, a firewall or this
            host's network may hide the host.
    """
    target, *others = hosts = [[_Port(each, port) for port in ports] for each in (address, *controls)]
    started = time.monotonic()
    try:
        for _ in range(TICKS):
            await asyncio.sleep(TICK_S)
            if sign := _sign(target):
                return "alive", sign
    finally:
        for host in hosts:
            for port in host:
                port.task.cancel()
    kubelet = target[0]
    if (late := time.monotonic() - started - TICKS * TICK_S) > STALLED_S:
        return "unknown", f"the probe itself was delayed by {late:.0f} s"
    if error := next((port.error for port in target if port.error), ""):
        return "unknown", f"cannot connect: {error}"
    if not any(map(_sign, others)):
        return "unknown", "running hosts do not answer either"
    if kubelet.state == "accepted":
        return "gone", f"port {kubelet.number} accepts connections, but no process answers"
    if any(port.state == "refused" for port in target):
        return "unknown", f"port {kubelet.number} does not answer, but another port refuses connections"
    return "gone", "no answer"


def probe_kernel(address: str, port: int, controls: Sequence[str], seconds: float) -> tuple[Life, str]:
    """Like `probe`, but any answer to a ping or a TCP handshake is a sign of life. Blocks for `seconds` without one.

    Each round sends new packets, because TCP would wait longer and longer. Rounds are counted, not timed, so a pause of
    this process only gives the host more time.
    """
    rounds = math.ceil(min(seconds, MAX_KERNEL_S) / ROUND_S)
    works = False
    try:
        with Pinger(ipv6=":" in address) as prober:
            for left in reversed(range(rounds)):
                others = controls if left < CONTROL_ROUNDS and not works else ()
                for each in (address, *others):
                    prober.echo(each, 64)
                    prober.connect(each, port, again=True)
                time.sleep(ROUND_S)
                if prober.has_answered(address):
                    return "alive", "its kernel answers"
                works = works or any(map(prober.has_answered, controls))
            if error := next((handshake for handshake in prober.handshakes(address) if handshake not in _NO_ANSWER), 0):
                return "unknown", f"cannot connect: {os.strerror(error)}"
    except OSError as error:
        return "unknown", f"cannot probe: {error.strerror}"
    return ("gone", f"no answer for {seconds:g} s") if works else ("unknown", "running hosts do not answer either")


async def answer(stub: FleetServiceAsyncStub, asked: fleet_pb2.ProbeHost) -> None:
    """Probe the host that the coordinator names, and report the result."""
    if asked.kernel_s:
        question = asked.address, asked.ports[0], list(asked.controls), asked.kernel_s
        life, detail = await asyncio.to_thread(probe_kernel, *question)
    else:
        life, detail = await probe(asked.address, asked.ports, asked.controls)
    await stub.ReportProbe(fleet_pb2.ReportProbeRequest(id=asked.id, life=life, detail=detail), timeout=CALL_TIMEOUT)
