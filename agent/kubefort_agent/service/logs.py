"""Logs that operators ask for, each sent in a call of its own.

The next portion is read when the one before has left: what waits is never more than gRPC's window for that call.
"""

from __future__ import annotations

import asyncio
import contextlib
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING

from kubefort.errors import KubefortError
from kubefort.model.document import decode, encode
from kubefort.model.log import LogQuery
from kubefort.system import log
from kubefort.v1.fleet_pb2 import ReadLog, SendLogRequest

from kubefort_agent.host.loglines import Log

if TYPE_CHECKING:
    from grpc.aio import StreamUnaryCall
    from kubefort.v1.fleet_pb2 import SendLogResponse
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

Read = Callable[[LogQuery], Log]

_log = log.get("logs")


async def answer(stub: FleetServiceAsyncStub, asked: ReadLog, read: Read) -> None:
    """Send what was asked for, until there is no more or the coordinator ends the call: nobody reads it any more."""
    call = stub.SendLog()
    sending = asyncio.ensure_future(_send(call, asked, read))

    def ended(_: object) -> None:
        sending.cancel()

    call.add_done_callback(ended)
    try:
        await asyncio.wait({sending})
    finally:
        sending.cancel()
        call.cancel()


async def _send(call: StreamUnaryCall[SendLogRequest, SendLogResponse], asked: ReadLog, read: Read) -> None:
    from grpc.aio import AioRpcError

    try:
        await call.write(SendLogRequest(id=asked.id))
        await call.write(await _portions(call, asked, read))
        await call.done_writing()
        await call
    except (AioRpcError, asyncio.InvalidStateError):
        pass  # the call has ended
    except Exception:  # noqa: BLE001 - the host must stay looked after
        _log.error("a fault of kubefort-agent itself", trace=traceback.format_exc())


async def _portions(
    call: StreamUnaryCall[SendLogRequest, SendLogResponse], asked: ReadLog, read: Read
) -> SendLogRequest:
    """Send all lines; what is to be said at the end."""
    try:
        async with contextlib.aclosing(read(decode(asked.query, LogQuery, "the question for a log"))) as portions:
            async for portion in portions:
                await call.write(SendLogRequest(lines=encode(portion)))
    except KubefortError as error:
        return SendLogRequest(done=True, error=error.message, hint=error.hint)
    except OSError as error:
        return SendLogRequest(done=True, error=str(error))
    return SendLogRequest(done=True)
