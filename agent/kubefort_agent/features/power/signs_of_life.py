"""Look for a sign of life on another host. The coordinator may power that host off, so any doubt gives "unknown"."""

import asyncio
import errno
import math
import os
import time
from collections.abc import Iterable, Sequence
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
_RETRY_TICKS = 5
_PING_BYTES = 64
ROUND_S = 0.25
MAX_KERNEL_S = 60.0
CONTROL_ROUNDS = 3
"""Running hosts must answer in these last rounds, or a fault of this host's own link may have hidden the host."""
_REQUEST = b"GET /healthz HTTP/1.0\r\n\r\n"
"""The kubelet's TLS port answers this with an error, which also takes a running process."""
_NO_ANSWER = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT)


class _PortProbe:
    """Tries to get a response from one TCP port, in a task that starts at once.

    Attributes:
        state: "accepted" and "refused" come from the host's kernel. "answered" means that a process has replied, or
            has closed the connection.
        error: A failure that says nothing about the other host, if there was one.
    """

    def __init__(self, address: str, number: int) -> None:
        self.state: Literal["silent", "refused", "accepted", "answered"] = "silent"
        self.number = number
        self.error: str | None = None
        self.task = asyncio.create_task(self._probe_until_answer(address))

    async def _probe_until_answer(self, address: str) -> None:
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
            except ConnectionResetError, BrokenPipeError:
                self.state = "answered"
            except OSError as error:
                if error.errno not in _NO_ANSWER:
                    self.error = os.strerror(error.errno) if error.errno else str(error)
                await asyncio.sleep(_RETRY_TICKS * TICK_S)


def _sign_of_life(ports: Sequence[_PortProbe]) -> str | None:
    """Describe a sign of life on a host's ports, the kubelet's first. Return None if there is no sign.

    A frozen host's kernel still accepts connections, and refuses those to unused ports, so neither is a sign. A refusal
    on the kubelet's port is one: a frozen kubelet would still hold its port.
    """
    for port in ports:
        if port.state == "answered":
            return f"port {port.number} answers"
    kubelet = ports[0]
    if kubelet.state == "refused":
        return f"port {kubelet.number} refuses connections"
    return None


async def probe(address: str, ports: Sequence[int], controls: Sequence[str]) -> tuple[Life, str]:
    """Return whether the host at an IP address is alive, and the evidence. Takes about 4 seconds unless it is.

    Args:
        ports: The kubelet's port, and then other HTTP ports.
        controls: The addresses of running hosts. If none of them shows a sign of life either, a firewall or this
            host's network may hide the host.
    """
    target_ports = [_PortProbe(address, port) for port in ports]
    control_hosts = []
    for control in controls:
        control_hosts.append([_PortProbe(control, port) for port in ports])
    started_at = time.monotonic()
    try:
        for _ in range(TICKS):
            await asyncio.sleep(TICK_S)
            if sign := _sign_of_life(target_ports):
                return "alive", sign
    finally:
        for host in (target_ports, *control_hosts):
            for port_probe in host:
                port_probe.task.cancel()
    delay_s = time.monotonic() - started_at - TICKS * TICK_S
    return _judge_silence(target_ports, control_hosts, delay_s)


def _judge_silence(
    target: Sequence[_PortProbe], control_hosts: Sequence[Sequence[_PortProbe]], delay_s: float
) -> tuple[Life, str]:
    """Decide whether a host without a sign of life is gone. `delay_s` is by how much the probe ran late."""
    if delay_s > STALLED_S:
        return "unknown", f"the probe itself was delayed by {delay_s:.0f} s"
    for port in target:
        if port.error:
            return "unknown", f"cannot connect: {port.error}"
    if not any(_sign_of_life(host) for host in control_hosts):
        return "unknown", "running hosts do not answer either"
    kubelet_port = target[0]
    if kubelet_port.state == "accepted":
        return "gone", f"port {kubelet_port.number} accepts connections, but no process answers"
    if any(port.state == "refused" for port in target):
        return "unknown", f"port {kubelet_port.number} does not answer, but another port refuses connections"
    return "gone", "no answer"


def probe_kernel(address: str, port: int, controls: Sequence[str], seconds: float) -> tuple[Life, str]:
    """Like `probe`, but any answer to a ping or a TCP handshake is a sign of life. Blocks for `seconds` without one.

    Each round sends new packets, because TCP would wait longer and longer. Rounds are counted, not timed, so a pause of
    this process only gives the host more time.
    """
    rounds = math.ceil(min(seconds, MAX_KERNEL_S) / ROUND_S)
    control_has_answered = False
    try:
        with Pinger(ipv6=":" in address) as pinger:
            for rounds_left in reversed(range(rounds)):
                addresses = [address]
                # The running hosts are asked only in the last rounds, to show that this host's network works then.
                if rounds_left < CONTROL_ROUNDS and not control_has_answered:
                    addresses += controls
                for probed_address in addresses:
                    pinger.echo(probed_address, _PING_BYTES)
                    pinger.connect(probed_address, port, again=True)
                time.sleep(ROUND_S)
                if pinger.has_answered(address):
                    return "alive", "its kernel answers"
                if not control_has_answered:
                    control_has_answered = any(pinger.has_answered(control) for control in controls)
            error_code = _first_definite_result(pinger.handshakes(address))
    except OSError as error:
        return "unknown", f"cannot probe: {error.strerror}"
    if error_code:
        return "unknown", f"cannot connect: {os.strerror(error_code)}"
    if not control_has_answered:
        return "unknown", "running hosts do not answer either"
    return "gone", f"no answer for {seconds:g} s"


def _first_definite_result(results: Iterable[int]) -> int | None:
    """Return the first result of a TCP handshake that does not mean "no answer": an errno, or 0 if it was accepted."""
    for code in results:
        if code not in _NO_ANSWER:
            return code
    return None


async def answer(stub: FleetServiceAsyncStub, request: fleet_pb2.ProbeHost) -> None:
    """Probe the host that the coordinator names, and report the result."""
    if request.kernel_s:
        life, detail = await asyncio.to_thread(
            probe_kernel, request.address, request.ports[0], list(request.controls), request.kernel_s
        )
    else:
        life, detail = await probe(request.address, request.ports, request.controls)
    await stub.ReportProbe(fleet_pb2.ReportProbeRequest(id=request.id, life=life, detail=detail), timeout=CALL_TIMEOUT)
