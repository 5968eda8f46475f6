"""Suspend the coordinator between any two phases of an upgrade until the test resumes it."""

import contextlib
from pathlib import Path

from tests.lab import Host
from tests.lab.shell import LabError
from tests.support.cluster import crash_wrapper
from tests.support.cluster.crash_injection import WRAPPER, crashes_file
from tests.support.cluster.operator import PYTHON

UNIT = "kubefort-coordinator"
DIRECTORY = f"/etc/systemd/system/{UNIT}.service.d"
DROP_IN = f"""[Service]
ExecStart=
ExecStart={PYTHON} -IB {WRAPPER} suspend {UNIT} run
WatchdogSec=0
TimeoutStartSec=infinity
"""


class Breakpoints:
    """A context manager that enables the breakpoints. They persist across power cuts of the coordinator's host."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def __enter__(self) -> Breakpoints:
        self._host.put(Path(crash_wrapper.__file__), WRAPPER)
        self._host.run("rm", "-f", crashes_file(UNIT))
        self._host.write(f"{DIRECTORY}/breakpoints.conf", DROP_IN)
        self._host.run("sync")
        self._restart()
        return self

    def __exit__(self, *_: object) -> None:
        self._host.run("rm", "-rf", DIRECTORY)
        self._host.run("sync")
        self._restart()

    def _restart(self) -> None:
        self._host.run("systemctl", "daemon-reload")
        self._host.run("systemctl", "restart", UNIT)

    def phases_done(self) -> int | None:
        """Return the number of finished phases, or None if the coordinator is not suspended or its host is off."""
        try:
            pid = self._host.run("systemctl", "show", "--property=MainPID", "--value", UNIT).strip()
            if not self._host.run("ps", "-o", "stat=", "-p", pid).startswith("T"):
                return None
            return before_next(self._host.read(crashes_file(UNIT)).splitlines()[-1])
        except LabError:
            return None

    def resume(self) -> None:
        """Resume the coordinator. If it was killed or its host is off, it resumes when it restarts."""
        with contextlib.suppress(LabError):
            self._host.run("systemctl", "kill", "--signal=CONT", UNIT)


def before_next(entry: str) -> int:
    """Count the leading finished phases in an entry such as "after upgrade-4 running done done pending"."""
    statuses = entry.split()[3:]
    return next((number for number, status in enumerate(statuses) if status != "done"), len(statuses))
