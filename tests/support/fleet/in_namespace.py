"""The coordinator of a simulated fleet in a network namespace, for hosts that have namespaces of their own."""

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import log

from tests.lab.shell import until
from tests.support.fleet.running import create_state
from tests.support.netns.star import Namespace


@dataclass(frozen=True)
class CoordinatorProcess:
    process: subprocess.Popen[bytes]

    def ready(self) -> int | None:
        """Return how many hosts are connected and have converged, or None if the ports are not open yet."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()
        answer = json.loads(self.process.stdout.readline())
        return None if answer is None else int(answer["ready"])


def start_coordinator(
    directory: Path, hub: Namespace, hosts: int, prepare: Callable[[Path], None] = lambda state: None
) -> CoordinatorProcess:
    """Create the state of a cluster with `hosts` joined hosts, let `prepare` change it, and serve it."""
    log.setup("error")
    create_state(directory, hosts, "sqlite")
    prepare(directory / "state")
    argv = (sys.executable, "-m", "tests.support.fleet.processes", "coordinator", directory)
    coordinator = CoordinatorProcess(hub.spawn(*argv, piped=True))
    until("the coordinator to listen", lambda: coordinator.ready() is not None, 120)
    return coordinator
