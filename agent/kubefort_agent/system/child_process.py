"""Run work that needs a large library in a short-lived child process, to keep the library out of the agent's memory.

cryptography would add 12 MB, which takes an agent that also uses Docker over its goal of 80 MB.

The child runs a module as a script. For each input line (a JSON list of requests), it writes one line with the list of
responses (see `serve`). Concurrent requests are batched into one line.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from typing import Any

from kubefort.errors import KubefortError, TimedOut
from kubefort.system.process import CommandFailed, LineProtocolProcess

IDLE_TIMEOUT_S = 20.0
"""How long an idle child keeps running. A new file is usually checked again soon, and each start costs 0.2 s."""

# Isolated mode (-I): the operator's working directory and environment must not affect what root imports.
_START = (
    "import json, runpy, sys; module, *sys.path[:] = json.loads(sys.argv.pop(1));"
    " runpy.run_module(module, run_name='__main__')"
)


def command_line(module: str) -> tuple[str, ...]:
    """Return the command that runs a module as a script with this interpreter. Append the script's arguments."""
    return sys.executable, "-IBXutf8", "-c", _START, json.dumps([module, *filter(None, sys.path)])


class Child:
    """A child process that runs `module`, started on demand. `timeout` is in seconds for each batch."""

    def __init__(self, module: str, timeout: float = 60.0) -> None:
        self._module = module
        self._timeout = timeout
        self._process = LineProtocolProcess(*command_line(module))
        self._lock = asyncio.Lock()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._waiting: list[tuple[Any, asyncio.Future[Any]]] = []
        self._flush: asyncio.Task[None] | None = None

    async def ask(self, request: Any) -> Any:
        """Send a request and return the response. Raises KubefortError with the child's error output."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append((request, future))
        if self._flush is None:
            self._flush = asyncio.ensure_future(self._run())
        return await future

    async def _run(self) -> None:
        await asyncio.sleep(0.005)
        self._flush, waiting, self._waiting = None, self._waiting, []
        try:
            answers = json.loads(await self._exchange(json.dumps([request for request, _ in waiting]).encode()))
            if len(answers) != len(waiting):
                raise KubefortError(f"{self._module} returned {len(answers)} responses (expected {len(waiting)})")
        except CommandFailed as error:
            output = error.stderr.strip() or error.message
            kind = TimedOut if error.code is None else KubefortError
            _fail(waiting, kind(output.splitlines()[-1] if output.startswith("Traceback") else output))
            return
        except BaseException as error:
            _fail(waiting, error)
            if not isinstance(error, Exception):
                raise
            return
        for (_, future), answer in zip(waiting, answers, strict=True):
            if not future.done():
                future.set_result(answer)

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


def _fail(waiting: list[tuple[Any, asyncio.Future[Any]]], error: BaseException) -> None:
    for _, future in waiting:
        if not future.done():
            future.set_exception(error)
