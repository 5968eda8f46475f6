"""Run work on untrusted input in a short-lived child process, which can be limited and killed.

The child runs a module as a script. For each input line (a request in JSON), it writes one line with the response
(see `serve`).
"""

import asyncio
import json
import sys
from collections.abc import Callable
from typing import Any

from kubefort.errors import KubefortError, TimedOut
from kubefort.system.process import CommandFailed, LineProtocolProcess

IDLE_TIMEOUT_S = 20.0
"""How long an idle child keeps running. Requests come in bursts, and each start costs 0.2 s."""

# Isolated mode (-I): the operator's working directory and environment must not affect what root imports.
_START = (
    "import json, runpy, sys; module, *sys.path[:] = json.loads(sys.argv.pop(1));"
    " runpy.run_module(module, run_name='__main__')"
)


def command_line(module: str) -> tuple[str, ...]:
    """Return the command that runs a module as a script with this interpreter. Append the script's arguments."""
    search_path = [directory for directory in sys.path if directory]  # "" would be the working directory
    return sys.executable, "-IBXutf8", "-c", _START, json.dumps([module, *search_path])


class Child:
    """A child process that runs `module`, started on demand. `timeout` is in seconds for each request."""

    def __init__(self, module: str, timeout: float = 60.0) -> None:
        self._timeout = timeout
        self._process = LineProtocolProcess(*command_line(module))
        self._lock = asyncio.Lock()
        self._idle_timer: asyncio.TimerHandle | None = None

    async def ask(self, request: Any) -> Any:
        """Send a request and return the response. Raises KubefortError with the child's error output."""
        async with self._lock:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            try:
                response = await self._process.ask(json.dumps(request).encode(), self._timeout)
            except CommandFailed as error:
                raise _error_of_child(error) from error
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._process.close)
        return json.loads(response)


def serve(answer: Callable[[Any], Any]) -> None:
    """Run the child's request loop. `answer` maps a request to its response."""
    for line in sys.stdin:
        try:
            response = answer(json.loads(line))
        except KubefortError as error:
            raise SystemExit(str(error)) from error
        print(json.dumps(response), flush=True)


def _error_of_child(error: CommandFailed) -> KubefortError:
    """Return the error for the caller: the child's output, or only the last line of a traceback."""
    message = error.stderr.strip() or error.message
    if message.startswith("Traceback"):
        message = message.splitlines()[-1]
    return TimedOut(message) if error.code is None else KubefortError(message)
