"""What must be true before a bundle is used: its architecture, and the preconditions of etcd 3.7."""

import json
from pathlib import Path

import grpc.aio
import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import ComponentUpgradeArguments
from kubefort.model.settings.cluster import ComponentSettings, HostEntry
from kubefort.pki import identity
from kubefort.v1 import control_pb2

from tests.explore.bundles import bundle
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.upgrade import NEW, OLD, cluster, options

ONE = (HostEntry("cp-1", "control-plane"),)
EXPERIMENTAL = {"etcd": ComponentSettings(extra_args={"experimental-compaction-batch-limit": "500"})}


def make(running: Running, version: str, etcd: str = "3.6.13", architecture: str = "amd64") -> Path:
    directory = bundle(running.world.directory / f"{version}-{etcd}", version, etcd=etcd)
    manifest = directory / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"architecture": architecture}))
    return directory


async def refusal(running: Running, kind: str, request: object) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await running.start(kind, request, dry_run=True)
    error = identity.as_error(raised.value)
    assert isinstance(error, Refused)
    return error.message


def requests() -> dict[str, object]:
    component = ComponentUpgradeArguments(NEW, hosts=("cp-1",), component="etcd")
    return {"upgrade": options(("cp-1",)), "upgrade-component": component}


async def test_etcd_3_7_needs_3_6_11_first(running: Running) -> None:
    bundles = running.world.coordinator.bundles
    bundles.add(make(running, OLD, "3.6.10"))
    bundles.add(make(running, NEW, "3.7.0"))
    await cluster(running, ONE)
    for kind, request in requests().items():
        assert "3.6.11" in await refusal(running, kind, request)
    bundles.add(make(running, OLD, "3.6.11"))
    for kind, request in requests().items():
        assert (await running.start(kind, request, dry_run=True)).phases


async def test_etcd_3_7_takes_no_experimental_flag(running: Running) -> None:
    running.world.coordinator.bundles.add(make(running, NEW, "3.7.0"))
    flag = "--experimental-compaction-batch-limit"
    assert flag in await refusal(running, "bootstrap", arguments(ONE, components=EXPERIMENTAL))
    await cluster(running, ONE, components=EXPERIMENTAL)
    for kind, request in requests().items():
        assert flag in await refusal(running, kind, request)


async def test_bundle_for_another_architecture_is_refused(running: Running) -> None:
    await cluster(running, ONE)
    coordinator, foreign = running.world.coordinator, make(running, NEW, architecture="arm64")
    facts = msgspec.structs.replace(coordinator.records.require_host("cp-1").facts, architecture="x86_64")
    coordinator.publisher.update_host("cp-1", facts=facts)
    async with running.world.control() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await stub.AddBundle(control_pb2.AddBundleRequest(directory=str(foreign)))
    assert isinstance(identity.as_error(raised.value), Refused)
    assert coordinator.bundles.get(NEW).architecture == "amd64"
    coordinator.bundles.add(foreign)
    assert "arm64" in await refusal(running, "upgrade", options(("cp-1",)))


async def test_host_of_another_architecture_is_not_enrolled(running: Running) -> None:
    await cluster(running, ONE)
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await running.join("w-1", "worker", architecture="aarch64")
    assert isinstance(identity.as_error(raised.value), Refused)
    assert running.world.coordinator.records.host("w-1") is None
    await running.join("w-2", "worker", architecture="x86_64")
