"""Set, change and remove trustedKeys with `apply`, on a real coordinator."""

import json
from pathlib import Path

import grpc
import pytest
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, Plan
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2

from tests.explore.bundles import bundle
from tests.support.coordinator.operators import add_operator
from tests.support.coordinator.running import Running, serving
from tests.support.coordinator.world import LONG
from tests.support.signing import key_pair, sign


async def apply(running: Running, who: Identity | None = None, **settings: object) -> None:
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    request = control_pb2.StartPlanRequest(
        kind="apply", arguments=document.encode(ApplyArguments("f", content, yes=True))
    )
    async with running.world.control(who) as stub:
        plan = document.decode((await stub.StartPlan(request, timeout=LONG)).plan, Plan, "plan")
    for operation in plan.operations:
        assert (await running.end(operation.id)).status == "succeeded"


async def is_added(running: Running, directory: Path) -> bool:
    async with running.world.control() as stub:
        try:
            await stub.AddBundle(control_pb2.AddBundleRequest(directory=str(directory)), timeout=LONG)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.PERMISSION_DENIED:
                raise
            return False
    return True


async def test_apply_sets_replaces_and_removes_the_keys(directory: Path) -> None:
    old, new = key_pair(directory / "old"), key_pair(directory / "new")
    async with serving(directory) as running:
        assert (await running.bootstrap((HostEntry("cp-1", "control-plane"),))).status == "succeeded"
        source = bundle(directory / "next", "v1.36.3")
        await apply(running, trustedKeys=[old])
        await apply(running)
        assert not await is_added(running, source)
        assert await is_added(running, sign(source, directory / "old"))
        await apply(running, trustedKeys=[new])
        assert not await is_added(running, source)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await apply(running, trustedKeys=["not a key"])
        assert raised.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await apply(running, add_operator(running.world, "otto", "operator"), trustedKeys=[])
        assert raised.value.code() == grpc.StatusCode.PERMISSION_DENIED
        await apply(running, trustedKeys=[])
        assert await is_added(running, bundle(directory / "unsigned", "v1.36.4"))
