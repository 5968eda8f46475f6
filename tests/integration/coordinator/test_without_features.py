"""A cluster works without any optional feature."""

import subprocess
import sys

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.document import decode
from kubefort.model.operations.operation import (
    ResetArguments,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.reports.overview import Overview
from kubefort_coordinator.registry import FEATURES

from tests.explore.rollouts import (
    bootstrap,
    cordoned,
    upgrade,
)
from tests.explore.templates import NEW, OLD, entries

LIFECYCLE = [feature for feature in FEATURES if ".lifecycle." in type(feature).__module__]


def test_the_lifecycle_bootstraps_joins_upgrades_and_resets_hosts(simulate):
    def versions():
        overview = decode(cluster.call("GetOverview").overview, Overview, "overview")
        return {host.name: host.kubernetes_version for host in overview.hosts}

    cluster, names = simulate(0, 0, features=LIFECYCLE), ("cp1", "cp2", "cp3", "w1", "w2")
    for name in cluster.simulation.server.controllers.keys() - {"cordons", "server-certificate"}:
        cluster.start_controller(name)
    assert bootstrap(cluster, entries(3, 1), vip=None).status == "succeeded"
    cluster.join("w2")
    assert cluster.finish("join").status == "succeeded"
    assert versions() == dict.fromkeys(names, OLD)

    state = upgrade(cluster)
    assert (state.status, state.error) == ("succeeded", "")
    assert (versions(), cordoned(cluster)) == (dict.fromkeys(names, NEW), set())

    for name in reversed(names):
        state = cluster.run("reset", ResetArguments(name, force=name != "w2"))
        assert (state.status, state.error) == ("succeeded", "")
    assert (cluster.coordinator.records.hosts(), cluster.coordinator.records.cluster()) == ([], None)
    with pytest.raises(InvalidInput, match="unknown kind of operation 'reboot'"):
        cluster.start("reboot", RebootArguments(all=True))


def test_the_server_loads_only_the_core():
    script = "import sys, kubefort_coordinator.core.daemon.server; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert {name.split(".")[1] for name in loaded if name.startswith("kubefort_coordinator.")} == {"core"}
