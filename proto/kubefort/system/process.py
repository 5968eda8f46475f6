"""The one place that runs other programs. No shell, always a deadline, always a typed error."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.system.retry import within

MAX_LINE_BYTES = 16 << 20
CHUNK_BYTES = 1 << 16
"""Bytes that `stream` gives at once, at most."""


@dataclass(frozen=True)
class Output:
    """What a program left: its exit code (negative: the signal), and both streams, decoded with replacement."""

    code: int
    stdout: str
    stderr: str


class CommandFailed(KubefortError):
    """A program ended with another exit code than 0, or did not end in time (code is None then)."""

    def __init__(self, argv: Sequence[str], code: int | None, stdout: str, stderr: str) -> None:
        self.argv, self.code, self.stdout, self.stderr = tuple(argv), code, stdout, stderr
        how = "did not end in time" if code is None else f"ended with exit code {code}"
        said = (stderr.strip() or stdout.strip())[-2000:]
        super().__init__(f"`{' '.join(argv)}` {how}" + (f": {said}" if said else ""))


async def run(
    *argv: str,
    timeout: float = 60.0,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = True,
) -> Output:
    """Run a program to its end; `timeout` in seconds, after which its whole process group is killed.

    Raises CommandFailed when it ends with another code than 0 (unless check is False), when it does not end in time,
    or (code 127) when there is no such program.
    """
    process = await _start(argv, asyncio.subprocess.DEVNULL if stdin is None else asyncio.subprocess.PIPE, env)
    try:
        out, err = await within(timeout, process.communicate(stdin))
    except BaseException as error:
        await _kill(process)
        if isinstance(error, TimeoutError):
            raise CommandFailed(argv, None, "", "") from error
        raise
    code = process.returncode if process.returncode is not None else -1
    output = Output(code, out.decode(errors="replace"), err.decode(errors="replace"))
    if check and code != 0:
        raise CommandFailed(argv, code, output.stdout, output.stderr)
    return output


async def stream(*argv: str) -> AsyncGenerator[bytes, None]:
    """What a program prints, in pieces, as they are asked for: no more is read ahead than a pipe holds.

    It may run for ever, and is killed when the generator is closed (contextlib.aclosing). Raises CommandFailed as `run`
    does.
    """
    process = await _start(argv, asyncio.subprocess.DEVNULL)
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        while piece := await process.stdout.read(CHUNK_BYTES):
            yield piece
        code, said = await process.wait(), await process.stderr.read(CHUNK_BYTES)
    finally:
        if process.returncode is None:
            await _kill(process)
    if code != 0:
        raise CommandFailed(argv, code, "", said.decode(errors="replace"))


class LineProtocolProcess:
    """A program that answers each line of its input with one line, and ends with its input: started when it is asked
    something, and ended by `close`. One question at a time."""

    def __init__(self, *argv: str) -> None:
        self._argv = argv
        self._process: asyncio.subprocess.Process | None = None

    async def ask(self, line: bytes, timeout: float) -> bytes:
        """Its answer. Raises CommandFailed when it ends instead, or does not answer in time: it is killed then."""
        if self._process is None or self._process.returncode is not None:
            self._process = await _start(self._argv, asyncio.subprocess.PIPE, limit=MAX_LINE_BYTES)
        process = self._process
        try:
            answer, said = await within(timeout, _exchange(process, line))
        except BaseException as error:
            self._process = None
            await _kill(process)
            if isinstance(error, TimeoutError):
                raise CommandFailed(self._argv, None, "", "") from error
            raise
        if not answer:
            self._process = None
            raise CommandFailed(self._argv, process.returncode, "", said)
        return answer

    def close(self) -> None:
        process, self._process = self._process, None
        if process is not None and process.stdin is not None:
            process.stdin.close()


async def _exchange(process: asyncio.subprocess.Process, line: bytes) -> tuple[bytes, str]:
    """The answer; or b"" and what it said on stderr before it ended."""
    if process.stdin is None or process.stdout is None or process.stderr is None:
        raise ValueError("not a dialogue: the program has no pipes")
    with contextlib.suppress(ConnectionError):  # it has ended: its last words say why
        process.stdin.write(line + b"\n")
        await process.stdin.drain()
    answer = await process.stdout.readline()
    if answer:
        return answer, ""
    said = await process.stderr.read()
    await process.wait()
    return b"", said.decode(errors="replace")


async def _start(
    argv: Sequence[str], stdin: int, env: Mapping[str, str] | None = None, limit: int = CHUNK_BYTES
) -> asyncio.subprocess.Process:
    try:
        return await asyncio.create_subprocess_exec(
            *argv,
            stdin=stdin,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C.UTF-8", **(env or {})},
            start_new_session=True,
            limit=limit,
        )
    except (FileNotFoundError, PermissionError) as error:
        raise CommandFailed(argv, 127, "", str(error)) from error


async def _kill(process: asyncio.subprocess.Process) -> None:
    """The group may outlive its leader. What hangs in the kernel (a disk that is gone) is not waited for."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(TimeoutError):
        await within(5.0, process.wait())
