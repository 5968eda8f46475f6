"""Run real servers on loopback for the duration of a test."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from tests.support.pdeathsig import MORTAL

_candidates = iter(range(20000, 30000))  # below the ephemeral ports and the node ports
_claims: list[socket.socket] = []


class Process:
    """A child process whose output goes to a file. `log` is the end of that output."""

    def __init__(self, output: Path, *argv: str) -> None:
        self._output = output
        with output.open("ab") as file:
            self._process = subprocess.Popen([*MORTAL, *argv], stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    @property
    def code(self) -> int:
        """The exit code. Waits for the process to exit."""
        return self._process.wait(timeout=30)

    @property
    def log(self) -> str:
        return self._output.read_text(errors="replace")[-3000:]

    def stop(self) -> None:
        """Stop the process gracefully."""
        self._process.terminate()
        self._process.wait(timeout=60)

    def kill(self) -> None:
        if self.running:
            self._process.kill()
        self._process.wait(timeout=30)


@contextlib.contextmanager
def run_process(output: Path, *argv: str) -> Iterator[Process]:
    """Run a process until the block ends."""
    process = Process(output, *argv)
    try:
        yield process
    finally:
        process.kill()


def suspend(pid: int) -> None:
    """Stop a child process with SIGSTOP, and wait for it: its threads can still answer a request after kill(2)."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def free_ports(count: int) -> list[int]:
    """Return loopback ports that are unused, and that neither the kernel nor another test process will choose."""
    ports: list[int] = []
    while len(ports) < count:
        port = next(_candidates)
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0kubefort-test-port-{port}")
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            claim.close()
        else:
            _claims.append(claim)
            ports.append(port)
    return ports


async def eventually[T](
    attempt: Callable[[], Awaitable[T]],
    *processes: Process,
    seconds: float = 90.0,
    but: type[Exception] = AssertionError,
) -> T:
    """Retry `attempt` while it raises `but`, and return its result. Fail immediately if a process exits."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return await attempt()
        except (but, AssertionError) as error:
            ended = next((p for p in processes if not p.running), None)
            if ended is not None:
                raise AssertionError(f"a server has exited:\n{ended.log}") from error
            if time.monotonic() > deadline:
                raise AssertionError(f"not within {seconds:g} s: {error}") from error
        await asyncio.sleep(0.05)


def etcd_argv(binary: Path, name: str, directory: Path, client: int, peer: int, cluster: str, state: str) -> list[str]:
    """Return the command line of an etcd member. `directory` contains ca.crt, etcd.crt and etcd.key."""
    argv = [str(binary), "--name", name, "--data-dir", str(directory / name)]
    argv += [f"--listen-client-urls=https://127.0.0.1:{client}", f"--advertise-client-urls=https://127.0.0.1:{client}"]
    argv += [f"--listen-peer-urls=https://127.0.0.1:{peer}"]
    argv += [f"--initial-advertise-peer-urls=https://127.0.0.1:{peer}"]
    argv += [f"--initial-cluster={cluster}", f"--initial-cluster-state={state}"]
    for prefix in ("", "peer-"):
        argv += [f"--{prefix}trusted-ca-file={directory}/ca.crt", f"--{prefix}client-cert-auth"]
        argv += [f"--{prefix}cert-file={directory}/etcd.crt", f"--{prefix}key-file={directory}/etcd.key"]
    return argv
