"""The agent and the coordinator of a package that fails as late as it can. This file replaces both executables.

Both are the real binaries. The coordinator migrates the state, and sends its host a spec that it has rendered. The
agent stores that spec, and rewrites its ledger. When the agent reports healthy, the coordinator crashes instead of
confirming the host, and does not start again.
"""

import os
import sys
from pathlib import Path

from kubefort import __version__
from kubefort.system import file_status, paths, search_path
lazy from kubefort.model.hosts.status import NodeStatus
lazy from kubefort_agent.core.reconcile.ledger import Ledger
lazy from kubefort_agent.desired import DESIRED
lazy from kubefort_agent.main import main as agent_main
lazy from kubefort_coordinator.core.context import Coordinator
lazy from kubefort_coordinator.lifecycle.self_upgrade import operation
lazy from kubefort_coordinator.main import main as coordinator_main

CRASH_MARK = paths.RUN / "crashed-before-confirming"
"""Exists once the coordinator has crashed."""


def run_agent() -> int:
    if sys.argv[1:] == ["run"]:
        ledger = Ledger(paths.LEDGER, DESIRED.undo_steps)
        ledger.add(list(ledger.newest_first()))
    return agent_main()


def run_coordinator() -> int:
    if file_status.exists(CRASH_MARK):
        sys.exit("this coordinator has crashed, and does not start again")
    record_result = operation.record_result
    republished: set[str] = set()

    def crash_instead_of_confirming(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
        if status.version != __version__:
            record_result(coordinator, name, status)
        elif name not in republished:
            republished.add(name)
            coordinator.publisher.publish(force=[name])
        elif status.healthy and status.observed_generation >= coordinator.publisher.generation(name):
            CRASH_MARK.touch()
            os._exit(1)

    operation.record_result = crash_instead_of_confirming
    coordinator_main()
    return 0


if __name__ == "__main__":
    search_path.complete()
    sys.exit(run_agent() if Path(sys.argv[0]).name == "kubefort-agent" else run_coordinator())
