"""Run subprocesses without a shell, with timeouts and typed errors. All subprocesses start in this module."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.system.retry import within

MAX_LINE_BYTES = 16 << 20
CHUNK_BYTES = 1 << 16
"""The maximum size of a chunk that `stream` yields."""
_MAX_QUOTED_CHARACTERS = 2000
_COMMAND_NOT_FOUND = 127
"""The exit code with which a shell reports a command that it cannot execute."""


@dataclass(frozen=True)
class Output:
    """The result of a process: its exit code (negative for a signal) and its output, decoded with replacement."""

    code: int
    stdout: str
    stderr: str


class CommandFailed(KubefortError):
    """A process exited with a non-zero code, or timed out. After a timeout, `code` is None."""

    def __init__(self, argv: Sequence[str], code: int | None, stdout: str, stderr: str) -> None:
        self.argv = tuple(argv)
        self.code = code
        self.stdout = stdout
        self.stderr = stderr
        outcome = "timed out" if code is None else f"failed with exit code {code}"
        message = f"`{' '.join(argv)}` {outcome}"
        output = stderr.strip() or stdout.strip()
        if output:
            message += f": {output[-_MAX_QUOTED_CHARACTERS:]}"
        super().__init__(message)


async def run(
    *argv: str,
    timeout: float = 60.0,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = True,
) -> Output:
    """Run a command and return its output. After `timeout` seconds, kill its whole process group.

    Raises CommandFailed if the command exits with a non-zero code (unless `check` is false), times out, or cannot be
    executed (code 127).
    """
    process = await _start(argv, asyncio.subprocess.DEVNULL if stdin is None else asyncio.subprocess.PIPE, env)
    try:
        stdout, stderr = await within(timeout, process.communicate(stdin))
    except BaseException as error:
        await _kill(process)
        if isinstance(error, TimeoutError):
            raise CommandFailed(argv, None, "", "") from error
        raise
    code = process.returncode if process.returncode is not None else -1
    output = Output(code, stdout.decode(errors="replace"), stderr.decode(errors="replace"))
    if check and code != 0:
        raise CommandFailed(argv, code, output.stdout, output.stderr)
    return output


async def output_or_empty(*argv: str, timeout: float = 10.0) -> str:
    """Return a command's standard output, or "" if it fails, times out or is not installed."""
    try:
        return (await run(*argv, timeout=timeout)).stdout
    except CommandFailed:
        return ""


async def stream(*argv: str) -> AsyncGenerator[bytes]:
    """Yield a command's output in chunks, buffering no more than the pipe holds.

    There is no timeout. The process is killed when the generator is closed (contextlib.aclosing). Raises
    CommandFailed as `run` does.
    """
    process = await _start(argv, asyncio.subprocess.DEVNULL)
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        while chunk := await process.stdout.read(CHUNK_BYTES):
            yield chunk
        code = await process.wait()
        stderr = await process.stderr.read(CHUNK_BYTES)
    finally:
        if process.returncode is None:
            await _kill(process)
    if code != 0:
        raise CommandFailed(argv, code, "", stderr.decode(errors="replace"))


async def stream_lines(*argv: str) -> AsyncGenerator[bytes]:
    """Yield the complete lines of a trusted command's output, without their line breaks. See `stream`."""
    unfinished_line = b""
    async with contextlib.aclosing(stream(*argv)) as chunks:
        async for chunk in chunks:
            *lines, unfinished_line = (unfinished_line + chunk).split(b"\n")
            for line in lines:
                yield line


class LineProtocolProcess:
    """A subprocess that writes one response line for each request line, and exits when its input is closed.

    It starts on the first request and stops on `close`. Requests must not overlap.
    """

    def __init__(self, *argv: str) -> None:
        self._argv = argv
        self._process: asyncio.subprocess.Process | None = None

    async def ask(self, line: bytes, timeout: float) -> bytes:
        """Send a line and return the response. Raises CommandFailed on exit, or on timeout (after a kill)."""
        if self._process is None or self._process.returncode is not None:
            self._process = await _start(self._argv, asyncio.subprocess.PIPE, limit=MAX_LINE_BYTES)
        process = self._process
        try:
            response, stderr = await within(timeout, _exchange(process, line))
        except BaseException as error:
            self._process = None
            await _kill(process)
            if isinstance(error, TimeoutError):
                raise CommandFailed(self._argv, None, "", "") from error
            raise
        if response is None:
            self._process = None
            raise CommandFailed(self._argv, process.returncode, "", stderr)
        return response

    def close(self) -> None:
        process = self._process
        self._process = None
        if process is not None and process.stdin is not None:
            process.stdin.close()


class _LineReply(NamedTuple):
    """The response line of a process, or None and its standard error if it has exited instead."""

    response: bytes | None
    stderr: str = ""


async def _exchange(process: asyncio.subprocess.Process, line: bytes) -> _LineReply:
    """Send a request line, and wait for the response line or for the exit of the process."""
    if process.stdin is None or process.stdout is None or process.stderr is None:
        raise ValueError("the process was started without pipes")
    with contextlib.suppress(ConnectionError):  # the process has exited; stderr gives the reason
        process.stdin.write(line + b"\n")
        await process.stdin.drain()
    response = await process.stdout.readline()
    if response:
        return _LineReply(response)
    stderr = await process.stderr.read()
    await process.wait()
    return _LineReply(response=None, stderr=stderr.decode(errors="replace"))


async def _start(
    argv: Sequence[str], stdin: int, env: Mapping[str, str] | None = None, limit: int = CHUNK_BYTES
) -> asyncio.subprocess.Process:
    """Start a command in a process group of its own, with pipes for its output. `limit` is the longest line."""
    starting = asyncio.ensure_future(
        asyncio.create_subprocess_exec(
            *argv,
            stdin=stdin,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C.UTF-8", **(env or {})},
            start_new_session=True,
            limit=limit,
        )
    )
    try:
        # The command already runs while asyncio connects its pipes. If cancelled then, asyncio kills only the leader.
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        with contextlib.suppress(OSError):
            await _kill(await starting)
        raise
    except (FileNotFoundError, PermissionError) as error:
        raise CommandFailed(argv, _COMMAND_NOT_FOUND, "", str(error)) from error


async def _kill(process: asyncio.subprocess.Process) -> None:
    """Kill the process group, which can outlive its leader. Wait at most 5 s: a process can hang in disk I/O."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(TimeoutError):
        await within(5.0, process.wait())
