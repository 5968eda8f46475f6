"""Send the logs that operators request, each in its own gRPC call.

The next batch is read only after the previous one is sent, so buffering is limited to gRPC's window for that call.
"""

import asyncio
import contextlib
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kubefort.errors import KubefortError
from kubefort.model.document import decode, encode
from kubefort.model.hosts import support
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.system import log
from kubefort.system.process import CommandFailed, stream_lines
from kubefort.v1.fleet_pb2 import ReadLog, SendLogRequest, SendLogResponse
lazy from grpc.aio import AioRpcError, StreamUnaryCall

from kubefort_agent.core import runmodes
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.system.child_process import command_line
from kubefort_agent.system.log_lines import Log

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

LogReader = Callable[[LogQuery], Log]

_MAX_ERROR_LENGTH = 500

_log = log.get("logs")


def read_log(scope: Scope, query: LogQuery) -> Log:
    """Return a component's log, or this host's part of a support bundle."""
    if query.component == support.COMPONENT:
        return support_files(query, scope.host.root)
    return runmodes.log(scope.require_spec(), query, scope.host.root)


async def support_files(query: LogQuery, root: Path) -> Log:
    """Yield this host's part of a support bundle. A child collects it, so that the agent stays small and responsive."""
    flags = (f"--root={root}", "support", f"--since={query.since}", f"--tail={query.tail}")
    async with contextlib.aclosing(stream_lines(*command_line("kubefort_agent.main"), *flags)) as lines:
        try:
            async for line in lines:
                yield (LogLine(0.0, line.decode()),)
        except CommandFailed as error:
            detail = error.stderr.strip()[-_MAX_ERROR_LENGTH:]
            raise KubefortError(f"`kubefort-agent support` failed: {detail}") from error


async def answer(stub: FleetServiceAsyncStub, request: ReadLog, read: LogReader) -> None:
    """Send the requested log until it ends or the coordinator closes the call because the reader has gone."""
    call = stub.SendLog()
    sending = asyncio.ensure_future(_send_log(call, request, read))

    def stop_sending(_: object) -> None:
        sending.cancel()

    call.add_done_callback(stop_sending)
    try:
        await asyncio.wait({sending})
    finally:
        sending.cancel()
        call.cancel()


async def _send_log(call: StreamUnaryCall[SendLogRequest, SendLogResponse], request: ReadLog, read: LogReader) -> None:
    """Send the request's ID, the lines and the final message, and wait for the coordinator to end the call."""
    try:
        await call.write(SendLogRequest(id=request.id))
        final_message = await _send_lines(call, request, read)
        await call.write(final_message)
        await call.done_writing()
        await call
    except AioRpcError, asyncio.InvalidStateError:
        pass  # the call has ended
    except Exception:  # noqa: BLE001 - the agent must keep managing the host
        _log.error("internal error in kubefort-agent", trace=traceback.format_exc())


async def _send_lines(
    call: StreamUnaryCall[SendLogRequest, SendLogResponse], request: ReadLog, read: LogReader
) -> SendLogRequest:
    """Send all lines and return the final message, which carries the error, if any."""
    try:
        query = decode(request.query, LogQuery, "the log request")
        async with contextlib.aclosing(read(query)) as batches:
            async for batch in batches:
                await call.write(SendLogRequest(lines=encode(batch)))
    except KubefortError as error:
        return SendLogRequest(done=True, error=error.message, hint=error.hint)
    except OSError as error:
        return SendLogRequest(done=True, error=str(error))
    return SendLogRequest(done=True)
