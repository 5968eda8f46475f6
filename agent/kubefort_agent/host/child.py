"""Work that needs a big library is done by a short-lived child, so that the library does not stay in our memory.

The module, run as a program, answers each line of its input, a JSON list of requests, with a line, the list of answers
(`serve`). Requests made at the same time are one line.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from typing import Any

from kubefort.errors import KubefortError
from kubefort.system.process import CommandFailed, LineProtocolProcess

IDLE_TIMEOUT_S = 20.0
"""How long a child waits for more: what was just made is looked at again soon, and each start costs 0.2 s."""

# Isolated (-I): neither the folder that an operator happens to be in nor his environment says what root imports.
_START = "import runpy, sys; module, *sys.path[:] = sys.argv[1:]; runpy.run_module(module, run_name='__main__')"


class Child:
    """`module` is what the child runs."""

    def __init__(self, module: str, timeout: float = 60.0) -> None:
        self._module, self._timeout = module, timeout
        entries = [entry for entry in sys.path if entry]
        self._dialogue = LineProtocolProcess(sys.executable, "-IBS", "-c", _START, module, *entries)
        self._turn = asyncio.Lock()
        self._leaving: asyncio.TimerHandle | None = None
        self._waiting: list[tuple[Any, asyncio.Future[Any]]] = []
        self._flush: asyncio.Task[None] | None = None

    async def ask(self, request: Any) -> Any:
        """The child's answer to a request; raises KubefortError with what the child said."""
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
                raise KubefortError(f"{self._module} answered {len(answers)} of {len(waiting)} requests")
        except CommandFailed as error:
            said = error.stderr.strip() or error.message
            _fail(waiting, KubefortError(said.splitlines()[-1] if said.startswith("Traceback") else said))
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
        async with self._turn:
            if self._leaving is not None:
                self._leaving.cancel()
            answer = await self._dialogue.ask(line, self._timeout)
            self._leaving = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._dialogue.close)
            return answer


def serve(answer: Callable[[list[Any]], list[Any]]) -> None:
    """The child's side."""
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
