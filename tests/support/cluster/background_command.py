"""Run a command on a lab host in the background."""

import itertools
import re
import subprocess
import threading
import time
from types import TracebackType

from tests.lab import Host
from tests.lab.shell import LabError

_numbers = itertools.count()


class BackgroundCommand:
    """A context manager that starts a command and kills it on exit if it still runs. stdout and stderr are merged."""

    def __init__(self, host: Host, *argv: str) -> None:
        self.host, self.argv = host, argv
        self._pid_file = f"/run/background-{next(_numbers)}.pid"
        self._lines: list[str] = []
        self._output_changed = threading.Condition()

    def __enter__(self) -> BackgroundCommand:
        # If a shell starts the tests in the background, SIGINT is ignored, and the command would inherit that.
        wrapper = ("env", "--default-signal=INT", "sh", "-c", f'echo $$ >{self._pid_file}; exec "$@"', "sh")
        self._process = self.host.popen(*wrapper, *self.argv)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        if self.running:
            if self.host.powered:
                self.signal("KILL")
            self._process.kill()
        self._process.wait(10)

    @property
    def output(self) -> str:
        with self._output_changed:
            return "".join(self._lines)

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def signal(self, name: str = "INT") -> None:
        """Send a signal to the command. The default is SIGINT, like Ctrl-C."""
        pid = self.host.read(self._pid_file).strip()
        code, output = self.host.run_coded("kill", f"-{name}", pid, check=False)
        if code != 0 and self.running:
            raise LabError(f"{self.argv[0]} (process {pid}) did not get the signal {name}: {output}")

    def wait_for(self, pattern: str, timeout: float = 60.0) -> re.Match[str]:
        """Return the first match in the output. Raise LabError if the command exits or the timeout expires first."""
        end = time.monotonic() + timeout
        while True:
            with self._output_changed:
                found = re.search(pattern, "".join(self._lines))
                if found:
                    return found
                ended = not self._reader.is_alive()
                if not ended:
                    self._output_changed.wait(0.5)
            if ended or time.monotonic() > end:
                raise LabError(f"{' '.join(self.argv)} did not print {pattern!r}; output:\n{self.output}")

    def wait(self, timeout: float = 600.0) -> tuple[int, str]:
        """Wait for the command to exit and return (exit code, output)."""
        try:
            code = self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise LabError(f"{' '.join(self.argv)} still runs after {timeout:.0f} s:\n{self.output}") from None
        self._reader.join(10)
        return code, self.output

    def succeed(self, timeout: float = 600.0) -> str:
        """Wait for the command and return its output. Raise LabError unless the exit code is 0."""
        code, output = self.wait(timeout)
        if code != 0:
            raise LabError(f"{' '.join(self.argv)} failed with exit code {code}:\n{output}")
        return output

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with self._output_changed:
                self._lines.append(line.decode(errors="replace"))
                self._output_changed.notify_all()
