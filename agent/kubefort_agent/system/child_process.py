"""Run work that needs a large library in a short-lived child process, to keep the library out of the agent's memory.

cryptography alone would permanently add about 12 MB to the agent of every host.

The child runs a module as a script. For each input line (a JSON list of requests), it writes one line with the list of
responses (see `serve`). Concurrent requests are batched into one line.
"""

import asyncio
import json
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from kubefort.errors import KubefortError, TimedOut
from kubefort.system.process import CommandFailed, LineProtocolProcess

IDLE_TIMEOUT_S = 20.0
"""How long an idle child keeps running. A new file is usually checked again soon, and each start costs 0.2 s."""

_BATCH_DELAY_S = 0.005
"""How long a request waits for others to join its batch."""

# Isolated mode (-I): the operator's working directory and environment must not affect what root imports.
_START = (
    "import json, runpy, sys; module, *sys.path[:] = json.loads(sys.argv.pop(1));"
    " runpy.run_module(module, run_name='__main__')"
)


def command_line(module: str) -> tuple[str, ...]:
    """Return the command that runs a module as a script with this interpreter. Append the script's arguments."""
    search_path = [directory for directory in sys.path if directory]  # "" would be the working directory
    return sys.executable, "-IBXutf8", "-c", _START, json.dumps([module, *search_path])


class _PendingRequest(NamedTuple):
    request: Any
    response: asyncio.Future[Any]


class Child:
    """A child process that runs `module`, started on demand. `timeout` is in seconds for each batch."""

    def __init__(self, module: str, timeout: float = 60.0) -> None:
        self._module = module
        self._timeout = timeout
        self._process = LineProtocolProcess(*command_line(module))
        self._lock = asyncio.Lock()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._waiting: list[_PendingRequest] = []
        self._batch_task: asyncio.Task[None] | None = None

    async def ask(self, request: Any) -> Any:
        """Send a request and return the response. Raises KubefortError with the child's error output."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append(_PendingRequest(request, future))
        if self._batch_task is None:
            self._batch_task = asyncio.ensure_future(self._send_batch())
        return await future

    async def _send_batch(self) -> None:
        """Send the waiting requests as one batch, and give each its response or the error."""
        await asyncio.sleep(_BATCH_DELAY_S)
        # From here on, a new request starts the next batch.
        batch = self._waiting
        self._waiting = []
        self._batch_task = None
        try:
            line = json.dumps([pending.request for pending in batch]).encode()
            answers = json.loads(await self._exchange(line))
            if len(answers) != len(batch):
                raise KubefortError(f"{self._module} returned {len(answers)} responses (expected {len(batch)})")
        except CommandFailed as error:
            _fail(batch, _error_of_child(error))
            return
        except BaseException as error:
            _fail(batch, error)
            if not isinstance(error, Exception):  # such as the cancellation of this task
                raise
            return
        for pending, answer in zip(batch, answers, strict=True):
            if not pending.response.done():  # its caller may have been cancelled
                pending.response.set_result(answer)

    async def _exchange(self, line: bytes) -> bytes:
        async with self._lock:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            answer = await self._process.ask(line, self._timeout)
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._process.close)
            return answer


def serve(answer: Callable[[list[Any]], list[Any]]) -> None:
    """Run the child's request loop. `answer` maps a batch of requests to their responses."""
    for line in sys.stdin:
        try:
            answers = answer(json.loads(line))
        except KubefortError as error:
            raise SystemExit(str(error)) from error
        print(json.dumps(answers), flush=True)


def _error_of_child(error: CommandFailed) -> KubefortError:
    """Return the error for the callers: the child's output, or only the last line of a traceback."""
    message = error.stderr.strip() or error.message
    if message.startswith("Traceback"):
        message = message.splitlines()[-1]
    return TimedOut(message) if error.code is None else KubefortError(message)


def _fail(batch: list[_PendingRequest], error: BaseException) -> None:
    for pending in batch:
        if not pending.response.done():
            pending.response.set_exception(error)
