"""The interface of a lab host. container.py and vm.py implement it.

created ──▶ on ◀── start ── off          crash, cut_power and stop take it from on to off
"""

from __future__ import annotations

import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Protocol

from tests.lab.paths import cache
from tests.lab.shell import CommandError, LabError, run, run_coded

ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
}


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


@dataclass(frozen=True)
class Host(ABC):
    """A host of a lab; get one from Lab.create or Lab.host.

    name: its host name; suite: its Debian release; address: its IPv4 address on eth0, the same at every start.
    """

    lab: str
    name: str
    suite: str
    image: str
    address: str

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
        """Create the host and its disk and switch it on; Lab.create calls this."""

    @abstractmethod
    def remove(self) -> None:
        """Delete the host and its disk."""

    @abstractmethod
    def kill(self) -> None:
        """End everything that runs on the host; returns at once."""

    @abstractmethod
    def wait_off(self, timeout: float = 60.0) -> None: ...

    @abstractmethod
    def cable(self) -> str:
        """The name of the interface that is the machine's end of this host's cable."""

    @abstractmethod
    def allow_realtime(self, unit: str) -> None:
        """Let a systemd service of the host have real-time scheduling, from its next start on."""

    @abstractmethod
    def login_command(self, terminal: bool) -> list[str]:
        """The command on the machine that opens a root shell on the host."""

    @abstractmethod
    def _inside(self, *argv: str | Path) -> list[str]:
        """The command on the machine that runs `argv` on the host. Raises HostOff."""

    def _on_files(self, *argv: str | Path) -> list[str]:
        """As _inside, for a command that needs only the host's files."""
        return self._inside(*argv)

    @abstractmethod
    def _power_on(self) -> None: ...

    @abstractmethod
    def _shut_down(self, timeout: float) -> None: ...

    @abstractmethod
    def _set_cable(self, plugged: bool) -> None: ...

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
        """Run a command as root; returns stdout (and stderr when it failed and check is False).

        timeout in seconds; then the command is killed on the host. Raises CommandError or HostOff.
        """
        return self.run_coded(*argv, check=check, timeout=timeout, stdin=stdin, env=env)[1]

    def run_coded(
        self,
        *argv: str | Path,
        check: bool = True,
        timeout: float = 60.0,
        stdin: bytes | None = None,
        env: Mapping[str, str] | None = None,
    ) -> tuple[int, str]:
        """As run; returns (exit code, output)."""
        variables = [f"{key}={value}" for key, value in {**self.environment, **(env or {})}.items()]
        timeout *= self.time_factor
        limit = ("timeout", "--kill-after=2", f"{timeout:.1f}")
        words = self._inside("/usr/bin/env", "-i", *variables, *limit, *argv)
        code, output = run_coded(*words, check=False, timeout=timeout + 10 * self.time_factor, stdin=stdin)
        shown = [f"{self.name}#", *map(str, argv)]
        if code == 124:
            raise CommandError(shown, None, output)
        if check and code != 0:
            raise CommandError(shown, code, output)
        return code, output

    def popen(self, *argv: str | Path) -> subprocess.Popen[bytes]:
        """Start a command and leave it running; its output is in the pipes. The caller ends it."""
        variables = [f"{key}={value}" for key, value in self.environment.items()]
        words = self._inside("/usr/bin/env", "-i", *variables, *argv)
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def put(self, local: Path, remote: str, mode: int | None = None) -> None:
        """Copy a file, or a folder with all below it (then `remote` is the folder's new name); makes parent folders.

        mode: the file's, by default the local file's.
        """
        if local.is_dir():
            run(*self._on_files("mkdir", "-p", remote))
            with subprocess.Popen(["tar", "-C", local, "-c", "."], stdout=subprocess.PIPE) as source:
                assert source.stdout is not None
                _feed(source.stdout.fileno(), self._on_files("tar", "-C", remote, "-x"))
            if source.returncode:
                raise LabError(f"cannot read {local}: tar exited with {source.returncode}")
            return
        with local.open("rb") as handle:
            self._write(handle.fileno(), remote, local.stat().st_mode & 0o7777 if mode is None else mode)

    def write(self, remote: str, content: str | bytes, mode: int = 0o644) -> None:
        """Write a file (not synced: a power cut loses it, unless the host syncs it); makes parent folders."""
        data = content.encode() if isinstance(content, str) else content
        run(*self._on_files("mkdir", "-p", os.path.dirname(remote) or "/"))
        run(*self._on_files("dd", f"of={remote}", "status=none"), stdin=data)
        run(*self._on_files("chmod", f"{mode:o}", remote))

    def _write(self, handle: int, remote: str, mode: int) -> None:
        run(*self._on_files("mkdir", "-p", os.path.dirname(remote) or "/"))
        _feed(handle, self._on_files("dd", f"of={remote}", "bs=1M", "status=none"))
        run(*self._on_files("chmod", f"{mode:o}", remote))

    def read(self, remote: str) -> str:
        """A file's text; raises CommandError when there is none."""
        return run(*self._on_files("cat", remote))

    def exists(self, remote: str) -> bool:
        """Return whether a path exists. Raises LabError if the host cannot be reached."""
        code = run_coded(*self._on_files("test", "-e", remote), check=False)[0]
        if code not in (0, 1):
            raise LabError(f"cannot check {remote} on {self.name}: exit code {code}")
        return code == 0

    def get(self, remote: str, local: Path) -> None:
        """Copy a folder's or a file's content below the folder `local`."""
        local.mkdir(parents=True, exist_ok=True)
        with subprocess.Popen(self._on_files("tar", "-c", remote), stdout=subprocess.PIPE) as source:
            assert source.stdout is not None
            _feed(source.stdout.fileno(), ["tar", "-C", str(local), "-x"])

    # -- power

    def wait_boot(self, timeout: float = 120.0) -> str:
        """Wait until systemd has started everything; returns its state: running, or degraded when a unit failed."""
        limit = timeout * self.time_factor
        deadline = time.monotonic() + limit
        while True:
            left = max(1.0, (deadline - time.monotonic()) / self.time_factor)
            output = self.run("systemctl", "is-system-running", "--wait", check=False, timeout=left).strip()
            if output in ("running", "degraded"):
                return output
            if time.monotonic() > deadline:
                raise LabError(f"{self.name}: not booted within {limit:.0f} s, systemd says {output!r}")
            time.sleep(0.2)

    def crash(self) -> None:
        """Everything dies at once, as at a kernel panic, but the disk keeps all that was written."""
        self._write_back()
        self.kill()
        self.wait_off()

    def cut_power(self) -> None:
        """Everything dies at once, and what was not fsynced is gone. For several hosts at once: Lab.cut_power."""
        self.unplug_for_good()
        self.disk.cut()
        self.kill()
        self.wait_off()
        self.disk.detach()

    def start(self) -> None:
        """Switch on (again); does not wait for the boot. Idempotent."""
        if not self.powered:
            self._power_on()

    def stop(self, timeout: float = 90.0) -> None:
        """Shut down properly, as `poweroff` does."""
        if self.powered:
            self._shut_down(timeout)

    def reboot(self, timeout: float = 120.0) -> None:
        """Shut down properly, start, and wait for the boot."""
        self.stop()
        self.start()
        self.wait_boot(timeout)

    # -- faults

    def pull_cable(self) -> None:
        """eth0 loses its carrier; addresses stay. A start plugs it in again."""
        self._set_cable(plugged=False)

    def plug_cable(self) -> None:
        self._set_cable(plugged=True)

    def unplug_for_good(self) -> None:
        """As pull_cable, on a host that is about to die and may have died already."""
        if self.powered:
            self.pull_cable()

    @staticmethod
    def with_clock(offset_seconds: int, *argv: str) -> list[str]:
        """`argv`, seeing its clock that much ahead: host.run(*host.with_clock(40, "date"))."""
        return ["faketime", "-f", f"{offset_seconds:+d}s", *argv]

    def fill_disk(self, path: str, leave_mib: int = 0) -> None:
        """Fill the file system that holds the folder `path` but for `leave_mib` MiB, with a file .lab-fill there."""
        blocks, block_size = self.run("stat", "--file-system", "--format=%a %S", path).split()
        size = int(blocks) * int(block_size) - leave_mib * 2**20
        self.run("fallocate", f"--length={max(size, 1)}", f"{path}/.lab-fill", check=False)
        if not leave_mib:
            self.run("dd", "if=/dev/zero", f"of={path}/.lab-fill2", "bs=64K", check=False, timeout=300)

    def free_disk(self, path: str) -> None:
        """Undo fill_disk."""
        self.run("rm", "-f", f"{path}/.lab-fill", f"{path}/.lab-fill2")


def _feed(handle: int, argv: Sequence[str | Path]) -> None:
    done = subprocess.run(
        argv, stdin=handle, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, timeout=600, check=False
    )
    if done.returncode != 0:
        raise CommandError([str(word) for word in argv], done.returncode, done.stderr.decode(errors="replace"))
