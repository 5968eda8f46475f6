"""Run one scenario in a network namespace of its own: python -m tests.bench.rollouts.cluster DIRECTORY

DIRECTORY has scenario.json. It gets history.json, kfctl.log, and the logs of the coordinator and the control plane.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import msgspec
from kubefort.system import log
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

from tests.bench.rollouts import manifests
from tests.bench.rollouts.api import Api, ApiError, path_of
from tests.bench.rollouts.control_plane import NETWORK, ControlPlane
from tests.bench.rollouts.history import History
from tests.bench.rollouts.hosts import Fleet
from tests.bench.rollouts.kubelets import PORT, Kubelets, answer_health_check
from tests.bench.rollouts.operator import Operator
from tests.bench.rollouts.owners import Owners
from tests.bench.rollouts.recorder import Recorder, read_removals
from tests.bench.rollouts.scenario import CONTROL_PLANE, Scenario
from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.paths import REPOSITORY
from tests.support.pdeathsig import MORTAL

TIMEOUT_S = 1200.0


class ClusterFailed(Exception):
    """A cluster has not run to its end, so there is nothing to judge."""


def run(scenario: Scenario, directory: Path) -> History:
    """Run a scenario in another process, and replace `directory` with its files. Needs root. Raises ClusterFailed."""
    fetch_binaries(CURRENT)  # the namespace has no network
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    (directory / "scenario.json").write_bytes(msgspec.json.encode(scenario))
    # Without cached bytecode, each start of kfctl takes seconds.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    output = directory / "coordinator.log"
    with output.open("w") as file, tempfile.TemporaryDirectory(prefix="rollouts-", dir="/dev/shm") as scratch:
        environment["TMPDIR"] = scratch
        argv = [*MORTAL, "unshare", "--net", sys.executable, "-m", "tests.bench.rollouts.cluster", str(directory)]
        try:
            subprocess.run(
                argv, stdout=file, stderr=file, env=environment, cwd=REPOSITORY, timeout=TIMEOUT_S, check=True
            )
        except subprocess.SubprocessError as error:
            raise ClusterFailed(f"{error}\n{output.read_text()[-4000:]}") from error
    return load(directory)


def load(directory: Path) -> History:
    return msgspec.json.decode((directory / "history.json").read_bytes(), type=History)


async def _define_databases(api: Api) -> None:
    await api.create(manifests.DATABASE_DEFINITION)
    while True:
        try:
            await api.request("GET", path_of("example.org/v1", "Database"))
        except ApiError:
            await asyncio.sleep(0.2)
        else:
            return


async def _simulate(scenario: Scenario, directory: Path, fleet: Fleet, control_plane: ControlPlane) -> None:
    history = History(pools=scenario.pools, applied=scenario.settings)
    if scenario.fault and scenario.fault.cause == "version":
        victims = [workload for workload in scenario.workloads if workload.name in scenario.fault.victims]
        history.bad_version_victims = [workload.key for workload in victims]
    await fleet.start()
    credentials = fleet.loopback.coordinator.credentials
    await control_plane.start(credentials.ca("kubernetes"), credentials.ca("etcd"))
    await asyncio.start_server(answer_health_check, "0.0.0.0", PORT, ssl=control_plane.server_tls())
    api = control_plane.client("owner")
    await _define_databases(api)

    async with asyncio.TaskGroup() as tasks:
        kubelets = Kubelets(control_plane.client("system:kubelets"), tasks)
        recorder = Recorder(control_plane.client("recorder"), history, kubelets.observe)
        recorder.start(tasks)

        async def simulated_version(client: KubernetesClient) -> str:
            """Return the version of the control-plane host. Its API server is never really replaced."""
            return kubelets.nodes[CONTROL_PLANE].version

        await fleet.join_hosts(kubelets, history)
        owners = Owners(api, scenario, kubelets, recorder, history)
        await owners.populate()
        with patch.object(KubernetesClient, "version", simulated_version):
            await Operator(fleet.config, scenario, owners, history, directory / "kfctl.log").work()
        control_plane.require_running()
        history.lost_settings = await owners.lost_settings()
        history.removals = read_removals(control_plane.audit_log)
        (directory / "history.json").write_bytes(msgspec.json.encode(history))
        control_plane.stop()
        os._exit(0)  # the coordinator, the agents and the kubelets have nothing to save


def main() -> None:
    directory = Path(sys.argv[1])
    scenario = msgspec.json.decode((directory / "scenario.json").read_bytes(), type=Scenario)
    log.setup("info")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "route", "add", "local", NETWORK, "dev", "lo"], check=True)
    control_plane = ControlPlane(Path(tempfile.mkdtemp()), directory, fetch_binaries(CURRENT))
    fleet = Fleet(Path(tempfile.mkdtemp()), scenario)
    asyncio.run(_simulate(scenario, directory, fleet, control_plane))


if __name__ == "__main__":
    main()
