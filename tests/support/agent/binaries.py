"""Provide fake binaries that record their arguments, such as systemctl and ctr.

Each is a real file on PATH. It passes its arguments to the test's process and gets its result from there, which takes
a tenth of the time of a new Python interpreter.
"""

import contextlib
import shlex
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

# The request is the number of words and then the words, each ended by NUL. The reply is a shell script.
_CLIENT = """\
#!/bin/bash
exec 3<>/dev/tcp/127.0.0.1/{port} || exit
printf '%s\\0' $(($# + 1)) {name} "$@" >&3
LC_ALL=C read -r -N 1000000000 reply <&3
exec 3<&-
eval "$reply"
"""


@dataclass(frozen=True)
class Failure:
    """The binary writes `message` to its standard error, and exits with `code`."""

    message: str = ""
    code: int = 1


@dataclass(frozen=True)
class Script:
    """The binary runs this bash script with its arguments, for a test that needs the process itself."""

    text: str


type Reply = str | Failure | Script
"""A string is the output of a binary that succeeds, without its last line break."""
type Behavior = Callable[[list[str]], Reply]


class FakeBinaries:
    """A context manager. Within it, the binaries in `directory` work, and `add` creates or replaces one."""

    def __init__(self, parent: Path) -> None:
        self.directory = parent / "bin"
        self.directory.mkdir()
        self._behaviors: dict[str, Behavior] = {}
        self._calls: list[tuple[str, list[str]]] = []
        self._errors: list[Exception] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._server = threading.Thread(target=self._accept, daemon=True)

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._server.join()
        self._listener.close()
        if self._errors:
            raise ExceptionGroup("a fake binary has crashed", self._errors)

    def add(self, name: str, behavior: Reply | Behavior = "") -> None:
        """Create a binary that has a fixed reply, or whose reply is a function of its arguments."""
        self._behaviors[name] = behavior if callable(behavior) else lambda _: behavior
        client = self.directory / name
        client.write_text(_CLIENT.format(port=self._listener.getsockname()[1], name=shlex.quote(name)))
        client.chmod(0o755)

    def calls(self, name: str) -> list[list[str]]:
        """Return the arguments of each call of a binary."""
        return [argv for called, argv in self._calls if called == name]

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the listener is shut down
            while True:
                connection, _ = self._listener.accept()
                threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(ConnectionError):  # the product may kill the process at any time
            name, *argv = _read_words(connection)
            self._calls.append((name, argv))
            try:
                reply = self._behaviors[name](argv)
            except Exception as error:  # noqa: BLE001 - `__exit__` raises it
                self._errors.append(error)
                reply = Failure(repr(error))
            connection.sendall(_script_of(reply).encode())


def _read_words(connection: socket.socket) -> list[str]:
    received = b""
    while chunk := connection.recv(65536):
        received += chunk
        words = received.split(b"\0")[:-1]
        if words and len(words) > int(words[0]):
            return [word.decode() for word in words[1:]]
    raise ConnectionAbortedError


def _script_of(reply: Reply) -> str:
    if isinstance(reply, Script):
        return reply.text
    if isinstance(reply, Failure):
        return f"printf %s {shlex.quote(reply.message)} >&2; exit {reply.code}"
    if not reply:
        return "exit 0"
    return f"printf '%s\\n' {shlex.quote(reply)}"
