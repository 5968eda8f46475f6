"""The interface of a lab host. container.py and vm.py implement it.

created ──▶ on ◀── start ── off          crash, cut_power and stop take it from on to off
"""

import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from tests.lab.paths import cache
from tests.lab.shell import CommandError, CommandResult, LabError, run, run_coded

ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
}


_TIMED_OUT = 124
"""The exit code of timeout(1) if the command has not finished in time."""


class HostOff(LabError):
    """The host has no power, so nothing can run on it."""


class Storage(Protocol):
    """A host's disk. `file` holds its content and may be copied or replaced while the host is off."""

    @property
    def file(self) -> Path: ...

    def cut(self) -> None:
        """Make sure that killing the host writes nothing more to the file."""

    def detach(self) -> None:
        """Release the file after the host was killed."""


@dataclass(unsafe_hash=True)
class Host(ABC):
    """A lab host. Get one from Lab.create or Lab.host.

    Attributes:
        name: The host name.
        suite: The Debian release.
        address: The IPv4 address of eth0, which is the same at every boot until Lab.set_address or Lab.move.
        rack: The number of the host's rack, or 0 on the lab's flat network.
    """

    lab: str
    name: str
    suite: str
    image: str
    address: str = field(compare=False)
    rack: int = 0

    environment: ClassVar[Mapping[str, str]] = ENVIRONMENT

    @property
    def directory(self) -> Path:
        """The directory on the machine that holds the files of this host's lab."""
        return cache() / "labs" / self.lab

    @property
    def time_factor(self) -> float:
        """The factor by which this host extends every timeout that it is given: above 1 for an emulated CPU."""
        return 1.0

    # -- what each kind of host implements

    @property
    @abstractmethod
    def disk(self) -> Storage: ...

    @property
    @abstractmethod
    def powered(self) -> bool: ...

    @abstractmethod
    def create(self) -> None:
        """Create the host and its disk and power it on. Called by Lab.create."""

    @abstractmethod
    def remove(self) -> None:
        """Delete the host and its disk."""

    @abstractmethod
    def kill(self) -> None:
        """Kill everything that runs on the host. Return immediately."""

    @abstractmethod
    def wait_off(self, timeout: float = 60.0) -> None: ...

    @abstractmethod
    def cable(self) -> str:
        """Return the name of the interface that is the machine's end of this host's cable."""

    @abstractmethod
    def allow_realtime(self, *units: str) -> None:
        """Allow systemd services on the host to use real-time scheduling from their next start."""

    @abstractmethod
    def login_command(self, *, terminal: bool) -> list[str]:
        """Return the local command that opens a root shell on the host."""

    @abstractmethod
    def _inside(self, *argv: str | Path) -> list[str]:
        """Return the local command that runs `argv` on the host. Raises HostOff."""

    def _on_files(self, *argv: str | Path) -> list[str]:
        """Like _inside, for a command that needs only the host's files."""
        return self._inside(*argv)

    @abstractmethod
    def _power_on(self) -> None: ...

    @abstractmethod
    def _shut_down(self, timeout: float) -> None: ...

    @abstractmethod
    def _set_cable(self, *, plugged: bool) -> None: ...

    def _write_back(self) -> None:  # noqa: B027
        """Save the writes that `kill` would lose."""

    # -- commands and files

    def run(
        self,
        *argv: str | Path,
        check: bool = True,
        timeout: float = 60.0,
        stdin: bytes | None = None,
        env: Mapping[str, str] | None = None,
    ) -> str:
        """Run a command as root and return its stdout, plus stderr if it failed and `check` is False.

        The command is killed after `timeout` seconds. Raises CommandError or HostOff.
        """
        return self.run_coded(*argv, check=check, timeout=timeout, stdin=stdin, env=env).output

    def run_coded(
        self,
        *argv: str | Path,
        check: bool = True,
        timeout: float = 60.0,
        stdin: bytes | None = None,
        env: Mapping[str, str] | None = None,
    ) -> CommandResult:
        """Like `run`, but also return the exit code."""
        environment = {**self.environment, **(env or {})}
        variables = [f"{name}={value}" for name, value in environment.items()]
        timeout *= self.time_factor
        # timeout(1) kills the command on the host. The local timeout is longer, in case the host itself hangs.
        with_timeout = ("timeout", "--kill-after=2", f"{timeout:.1f}")
        command = self._inside("/usr/bin/env", "-i", *variables, *with_timeout, *argv)
        result = run_coded(*command, check=False, timeout=timeout + 10 * self.time_factor, stdin=stdin)
        shown_command = [f"{self.name}#", *map(str, argv)]
        if result.code == _TIMED_OUT:
            raise CommandError(shown_command, None, result.output)
        if check and result.code != 0:
            raise CommandError(shown_command, result.code, result.output)
        return result

    def popen(self, *argv: str | Path) -> subprocess.Popen[bytes]:
        """Start a command with its output in a pipe. The caller must end it."""
        variables = [f"{key}={value}" for key, value in self.environment.items()]
        command = self._inside("/usr/bin/env", "-i", *variables, *argv)
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def put(self, local: Path, remote: str, mode: int | None = None) -> None:
        """Copy a file or a directory tree to the path `remote`, creating parent directories.

        `mode` applies to a single file and defaults to the local file's mode.
        """
        if local.is_dir():
            run(*self._on_files("mkdir", "-p", remote))
            with subprocess.Popen(["tar", "-C", local, "-c", "."], stdout=subprocess.PIPE) as source:
                assert source.stdout is not None
                _run_with_input(source.stdout.fileno(), self._on_files("tar", "-C", remote, "-x"))
            if source.returncode:
                raise LabError(f"cannot read {local}: tar exited with {source.returncode}")
            return
        with local.open("rb") as handle:
            if mode is None:
                mode = local.stat().st_mode & 0o7777
            self._write_from_descriptor(handle.fileno(), remote, mode)

    def write(self, remote: str, content: str | bytes, mode: int = 0o644) -> None:
        """Write a file, creating parent directories. The file is not synced, so a power cut can lose it."""
        data = content.encode() if isinstance(content, str) else content
        run(*self._on_files("mkdir", "-p", os.path.dirname(remote) or "/"))
        run(*self._on_files("dd", f"of={remote}", "status=none"), stdin=data)
        run(*self._on_files("chmod", f"{mode:o}", remote))

    def _write_from_descriptor(self, descriptor: int, remote: str, mode: int) -> None:
        run(*self._on_files("mkdir", "-p", os.path.dirname(remote) or "/"))
        _run_with_input(descriptor, self._on_files("dd", f"of={remote}", "bs=1M", "status=none"))
        run(*self._on_files("chmod", f"{mode:o}", remote))

    def read(self, remote: str) -> str:
        """Return a file's text. Raises CommandError if it does not exist."""
        return run(*self._on_files("cat", remote))

    def exists(self, remote: str) -> bool:
        """Return whether a path exists. Raises LabError if the host cannot be reached."""
        code = run_coded(*self._on_files("test", "-e", remote), check=False).code
        if code not in (0, 1):
            raise LabError(f"cannot check {remote} on {self.name}: exit code {code}")
        return code == 0

    def get(self, remote: str, local: Path) -> None:
        """Copy a file or a directory tree into the directory `local`, keeping its full path."""
        local.mkdir(parents=True, exist_ok=True)
        with subprocess.Popen(self._on_files("tar", "-c", remote), stdout=subprocess.PIPE) as source:
            assert source.stdout is not None
            _run_with_input(source.stdout.fileno(), ["tar", "-C", str(local), "-x"])

    # -- power

    def wait_boot(self, timeout: float = 120.0) -> str:
        """Wait until systemd has finished booting, and return "running", or "degraded" if a unit failed."""
        limit = timeout * self.time_factor
        deadline = time.monotonic() + limit
        while True:
            # `run` multiplies its timeout by the time factor again.
            remaining = max(1.0, (deadline - time.monotonic()) / self.time_factor)
            state = self.run("systemctl", "is-system-running", "--wait", check=False, timeout=remaining).strip()
            if state in ("running", "degraded"):
                return state
            if time.monotonic() > deadline:
                raise LabError(f"{self.name} did not boot within {limit:.0f} s; systemd's state is {state!r}")
            time.sleep(0.2)

    def crash(self) -> None:
        """Kill the host at once, like a kernel panic, but keep all writes on the disk."""
        self._write_back()
        self.kill()
        self.wait_off()

    def cut_power(self) -> None:
        """Kill the host at once and lose writes that were not fsynced. For several hosts, use Lab.cut_power."""
        self.disconnect()
        self.disk.cut()
        self.kill()
        self.wait_off()
        self.disk.detach()

    def start(self) -> None:
        """Power the host on if it is off. Do not wait for the boot."""
        if not self.powered:
            self._power_on()

    def stop(self, timeout: float = 90.0) -> None:
        """Shut down cleanly, as `poweroff` does."""
        if self.powered:
            self._shut_down(timeout)

    def reboot(self, timeout: float = 120.0) -> None:
        """Shut down cleanly, power on, and wait for the boot."""
        self.stop()
        self.start()
        self.wait_boot(timeout)

    # -- faults

    def pull_cable(self) -> None:
        """Drop the carrier of eth0, keeping its addresses. The next boot restores it."""
        self._set_cable(plugged=False)

    def plug_cable(self) -> None:
        self._set_cable(plugged=True)

    def disconnect(self) -> None:
        """Pull the cable of a host that is about to be killed, unless it is already off."""
        if self.powered:
            self.pull_cable()

    @staticmethod
    def with_clock(offset_seconds: int, *argv: str) -> list[str]:
        """Wrap a command so that its clock is `offset_seconds` ahead: host.run(*host.with_clock(40, "date"))."""
        return ["faketime", "-f", f"{offset_seconds:+d}s", *argv]

    def fill_disk(self, path: str, leave_mib: int = 0) -> None:
        """Create .lab-fill in the directory `path` so that only `leave_mib` MiB remain free on its file system."""
        blocks, block_size = self.run("stat", "--file-system", "--format=%a %S", path).split()
        size = int(blocks) * int(block_size) - leave_mib * 2**20
        self.run("fallocate", f"--length={max(size, 1)}", f"{path}/.lab-fill", check=False)
        if leave_mib == 0:  # also use up whatever fallocate has left
            self.run("dd", "if=/dev/zero", f"of={path}/.lab-fill2", "bs=64K", check=False, timeout=300)

    def free_disk(self, path: str) -> None:
        """Undo fill_disk."""
        self.run("rm", "-f", f"{path}/.lab-fill", f"{path}/.lab-fill2")


def _run_with_input(descriptor: int, argv: Sequence[str | Path]) -> None:
    result = subprocess.run(
        argv, stdin=descriptor, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, timeout=600, check=False
    )
    if result.returncode != 0:
        raise CommandError([str(word) for word in argv], result.returncode, result.stderr.decode(errors="replace"))
