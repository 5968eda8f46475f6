"""The core works with an empty list of features."""

import subprocess
import sys
from pathlib import Path

import grpc.aio
import pytest
from kubefort.model.document import decode
from kubefort.model.operations.operation import (
    NodeArguments,
    ResetArguments,
)
from kubefort.model.reports.overview import Overview
from kubefort.v1 import control_pb2

from tests.explore.bundles import bundle
from tests.support.coordinator.running import serving
from tests.support.coordinator.upgrade import ALL_HOSTS, ENTRIES, NEW, OLD, cluster, options, upgrade
from tests.support.coordinator.world import LONG


async def test_the_core_bootstraps_joins_upgrades_and_resets_hosts(directory: Path) -> None:
    async with serving(directory, features=()) as running:
        world = running.world
        for name in world.server.controllers.keys() - {"cordons", "server-certificate"}:
            world.start_controller(name)
        async with world.control() as stub:
            await stub.AddBundle(
                control_pb2.AddBundleRequest(directory=str(bundle(directory / OLD, OLD))), timeout=LONG
            )

        async def versions() -> dict[str, str]:
            async with world.control() as stub:
                answer = await stub.GetOverview(control_pb2.GetOverviewRequest(), timeout=LONG)
            return {each.name: each.kubernetes_version for each in decode(answer.overview, Overview, "overview").hosts}

        await cluster(running, ENTRIES[:-1])
        _, join = await running.join("w-2", "worker")
        assert (await running.end(join)).status == "succeeded"
        assert await versions() == dict.fromkeys(ALL_HOSTS, OLD)

        state = await upgrade(running, options())
        assert (state.status, state.error) == ("succeeded", "")
        assert await versions() == dict.fromkeys(ALL_HOSTS, NEW)
        assert not any(node["spec"].get("unschedulable") for node in running.fakes.kubernetes.nodes.values())

        for name in reversed(ALL_HOSTS):
            state = await running.end((await running.start("reset", ResetArguments(name, force=name != "w-2"))).id)
            assert (state.status, state.error) == ("succeeded", "")
            await world.host_named(name).stop()  # its retries would use up the connections of 127.0.0.1
        assert (world.coordinator.records.hosts(), world.coordinator.records.cluster()) == ([], None)
        with pytest.raises(grpc.aio.AioRpcError, match=r"choose from bootstrap, join, reset, upgrade\b"):
            await running.start("drain", NodeArguments("w-1"))


def test_the_server_loads_no_feature() -> None:
    script = "import sys, kubefort_coordinator.core.daemon.server; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert {name.split(".")[1] for name in loaded if name.startswith("kubefort_coordinator.")} == {"core"}
