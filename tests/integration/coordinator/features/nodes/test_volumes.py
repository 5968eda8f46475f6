"""A removal names the volumes that it strands, and waits for those of evicted pods. The API server is real."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import yaml
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import DrainSettings, ResetArguments
from kubefort_coordinator.core.clients.kubernetes import volumes
from kubefort_coordinator.core.clients.kubernetes.client import MERGE, KubernetesClient
from kubefort_coordinator.core.operations.reset import RemoveEtcdMember, require_consent
from kubefort_coordinator.core.phases.detach import await_volumes

from tests.lab.artifacts import CURRENT
from tests.support.cluster import other_team
from tests.support.coordinator.running import Running
from tests.support.parity.api_server import api_server
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.slow

STILL_HERE = yaml.safe_load((REPOSITORY / "tests/data/maintenance/volume-still-attached.yaml").read_text())
HOSTNAME, DRIVER = "kubernetes.io/hostname", "disk.example.org"


@pytest.fixture
async def api(running: Running, tmp_path: Path) -> AsyncIterator[KubernetesClient]:
    assert (await running.bootstrap()).status == "succeeded"
    (directory := tmp_path / "api").mkdir()
    async with api_server(directory, CURRENT, "--disable-admission-plugins=ServiceAccount") as server:
        running.world.coordinator.kubernetes = lambda *hosts: server.client  # type: ignore[method-assign]
        for name in ("w-1", "w-2"):
            await create(server.client, "Node", {"name": name, "labels": {HOSTNAME: name, "rack": "a"}}, {})
        yield server.client


async def create(api: KubernetesClient, kind: str, metadata: dict[str, Any], spec: dict[str, Any]) -> None:
    await api.apply({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})


async def volume(api: KubernetesClient, name: str, **spec: Any) -> None:
    common = {"capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"]}
    await create(api, "PersistentVolume", {"name": name}, common | spec)


async def report(api: KubernetesClient, ready: str, *in_use: str) -> None:
    handles = [f"kubernetes.io/csi/{DRIVER}^{each}" for each in in_use]
    status = {"conditions": [{"type": "Ready", "status": ready}], "volumesInUse": handles}
    await api.request("PATCH", "/api/v1/nodes/w-1/status", {"status": status}, MERGE)


async def test_a_removal_names_the_volumes_that_no_other_node_can_use(running: Running, api: KubernetesClient) -> None:
    def on(key: str, value: str) -> dict[str, Any]:
        term = {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}
        return {"required": {"nodeSelectorTerms": [term]}}

    path = {"path": "/data"}
    await volume(api, "a-spare", hostPath=path, nodeAffinity=on(HOSTNAME, "w-1"))
    await volume(api, "db", local=path, nodeAffinity=on(HOSTNAME, "w-1"), claimRef={"namespace": "shop", "name": "d-0"})
    await volume(api, "elsewhere", local=path, nodeAffinity=on(HOSTNAME, "w-2"))
    await volume(api, "rack", local=path, nodeAffinity=on("rack", "a"))
    await volume(api, "anywhere", hostPath=path)
    for drain in (DrainSettings(), None):
        plan = await running.start("reset", ResetArguments("w-1", True, drain), dry_run=True)
        assert [(each.kind, each.message) for each in plan.losses] == [
            ("local-volume", "PersistentVolume db (claim shop/d-0)"),
            ("local-volume", "PersistentVolume a-spare (no claim)"),
        ]
        assert RemoveEtcdMember.name not in [each.name for each in plan.phases]


async def refusal_of(running: Running, arguments: ResetArguments) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await running.start("reset", arguments)
    assert not running.world.coordinator.records.running()
    return caught.value.details() or ""


async def test_the_only_node_of_a_bound_volume_is_removed_only_with_its_own_flag(
    running: Running, api: KubernetesClient
) -> None:
    term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["w-1"]}]}
    pinned = {"local": {"path": "/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}
    await volume(api, "spare", **pinned)
    await volume(api, "db", claimRef={"namespace": "shop", "name": "d-0"}, **pinned)
    for arguments in (
        ResetArguments("w-1", drain=DrainSettings(confirmed=True, answered=True)),
        ResetArguments("w-1"),
        ResetArguments("w-1", force=True),
        ResetArguments("w-1", successor="w-3"),
    ):
        refusal = await refusal_of(running, arguments)
        assert ("shop/d-0" in refusal, "spare" in refusal, "--abandon-volumes" in refusal) == (True, False, True)
    assert not running.world.coordinator.records.require_host("w-1").leaving
    plan = await running.start("reset", ResetArguments("w-1"), dry_run=True)
    assert any("--abandon-volumes" in warning for warning in plan.warnings)

    await api.request("PATCH", "/api/v1/persistentvolumes/db/status", {"status": {"phase": "Released"}}, MERGE)
    await require_consent(ResetArguments("w-1"), running.world.coordinator)
    await api.request("PATCH", "/api/v1/persistentvolumes/db/status", {"status": {"phase": "Bound"}}, MERGE)
    removal = await running.start("reset", ResetArguments("w-1", abandon_volumes=True))
    assert (await running.end(removal.id)).status == "succeeded"


async def test_volumes_that_cannot_be_listed_stop_all_but_a_forced_removal(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def only_on(*_: object) -> None:
        raise Unavailable("no API server answers")

    await running.bootstrap()
    monkeypatch.setattr(volumes, "only_on", only_on)
    assert "--abandon-volumes" in await refusal_of(running, ResetArguments("w-1"))
    assert (await running.start("reset", ResetArguments("w-1", force=True))).id


async def test_a_removal_names_the_host_paths_that_its_pods_claim(running: Running, api: KubernetesClient) -> None:
    path, request = {"path": "/data"}, {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
    for name, node, source in (
        ("here", "w-1", {"hostPath": path}),
        ("there", "w-2", {"hostPath": path}),
        ("shared", "w-1", {"nfs": {"server": "nas", **path}}),
    ):
        await volume(api, name, claimRef={"namespace": "default", "name": name}, **source)
        await create(api, "PersistentVolumeClaim", {"name": name}, {"volumeName": name, **request})
        mounted = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
        spec = {"nodeName": node, "containers": [{"name": "c", "image": "none"}], "volumes": mounted}
        await create(api, "Pod", {"name": name}, spec)
    plan = await running.start("reset", ResetArguments("w-1", True, None), dry_run=True)
    assert [(each.kind, each.message) for each in plan.losses] == [
        ("local-volume", "PersistentVolume here (claim default/here)")
    ]


async def test_only_the_volumes_of_evicted_pods_are_awaited(running: Running, api: KubernetesClient) -> None:
    async def wait(settings: DrainSettings = DrainSettings()) -> str | None:  # noqa: B008
        return await await_volumes(running.world.coordinator, "w-1", settings)

    await volume(api, "logs", csi={"driver": DRIVER, "volumeHandle": "disk-2"})
    claim = {"volumeName": "logs", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
    await create(api, "PersistentVolumeClaim", {"name": "logs"}, claim)
    mounted = [{"name": "logs", "persistentVolumeClaim": {"claimName": "logs"}}]
    spec = {"nodeName": "w-1", "containers": [{"name": "c", "image": "none"}], "volumes": mounted}
    await create(api, "Pod", {"name": "stays"}, spec)
    of_logs = STILL_HERE["spec"] | {"source": {"persistentVolumeName": "logs"}}
    await api.apply(STILL_HERE | {"metadata": {"name": "logs"}, "spec": of_logs})
    await api.apply(STILL_HERE)
    await api.patch_node("w-2", {"spec": {"taints": None}})

    await report(api, "Unknown", "disk-1", "disk-2")
    assert await wait() is None, "a dead host unmounts nothing"
    await report(api, "True", "disk-1", "disk-2")
    assert await wait() == "volume data to be detached from w-1"
    assert await wait(DrainSettings(0.0, "ignore")) is None
    with pytest.raises(KubefortError, match="volume data"):
        await wait(DrainSettings(0.0))
    await api.delete_node("w-2")  # the driver's controller has no node, so only the kubelet can make progress
    assert await wait() == f"volume kubernetes.io/csi/{DRIVER}^disk-1 to be detached from w-1"
    await report(api, "True", "disk-2")
    assert await wait() is None


async def test_the_api_accepts_the_changes_of_the_lived_in_cluster(api: KubernetesClient) -> None:
    await api.request("POST", "/api/v1/namespaces", {"metadata": {"name": other_team.NAMESPACE}})
    counts = []
    for _, change in zip(range(7), other_team.changes(), strict=False):
        await api.request(change.method, change.path, change.body)
        found = await api.list("Deployment", other_team.NAMESPACE, "apps/v1")
        counts.append(sum(each["spec"]["replicas"] for each in found))
    assert counts == [1, 2, 3, 3, 2, 0, 1]
