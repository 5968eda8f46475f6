"""A removal names the volumes that it strands, and waits for those of evicted pods."""

import pytest
import yaml
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.operations.operation import DrainSettings, ResetArguments
from kubefort_coordinator.lifecycle.reset.operation import require_consent
from kubefort_coordinator.lifecycle.reset.phases import RemoveEtcdMember
from kubefort_coordinator.lifecycle.rollout.detach import await_volumes

from tests.explore.objects import pod
from tests.lab.artifacts import CURRENT
from tests.support.cluster import other_team
from tests.support.parity.api_server import api_server
from tests.support.paths import REPOSITORY

STILL_HERE = yaml.safe_load((REPOSITORY / "tests/data/maintenance/volume-still-attached.yaml").read_text())
HOSTNAME, DRIVER = "kubernetes.io/hostname", "disk.example.org"
PATH = {"path": "/data"}


def add(cluster, kind, name, **spec):
    return cluster.api.add({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


def add_volume(cluster, name, **spec):
    return add(cluster, "PersistentVolume", name, **spec)


def add_pod_with_claim(cluster, volume, node):
    add(cluster, "PersistentVolumeClaim", volume, volumeName=volume)
    cluster.api.add(pod(volume, node, "", volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": volume}}]))


def on(key, value):
    term = {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}
    return {"required": {"nodeSelectorTerms": [term]}}


def refusal_of(cluster, arguments):
    with pytest.raises(KubefortError) as caught:
        cluster.start("reset", arguments)
    assert not cluster.coordinator.records.running()
    return f"{caught.value.message}\n{caught.value.hint}"


def test_a_removal_names_the_volumes_that_no_other_node_can_use(cluster):
    for name in ("w1", "w2"):
        cluster.api.patch("nodes", cluster.node(name), {"metadata": {"labels": {"rack": "a"}}})
    add_volume(cluster, "a-spare", hostPath=PATH, nodeAffinity=on(HOSTNAME, "w1"))
    add_volume(
        cluster, "db", local=PATH, nodeAffinity=on(HOSTNAME, "w1"), claimRef={"namespace": "shop", "name": "d-0"}
    )
    add_volume(cluster, "elsewhere", local=PATH, nodeAffinity=on(HOSTNAME, "w2"))
    add_volume(cluster, "rack", local=PATH, nodeAffinity=on("rack", "a"))
    add_volume(cluster, "anywhere", hostPath=PATH)
    for drain in (DrainSettings(), None):
        plan = cluster.start("reset", ResetArguments("w1", True, drain), dry_run=True)
        assert [(loss.kind, loss.message) for loss in plan.losses] == [
            ("local-volume", "PersistentVolume db (claim shop/d-0)"),
            ("local-volume", "PersistentVolume a-spare (no claim)"),
        ]
        assert RemoveEtcdMember.name not in [phase.name for phase in plan.phases]


def test_the_only_node_of_a_bound_volume_is_removed_only_with_its_own_flag(cluster):
    pinned = {"local": PATH, "nodeAffinity": on(HOSTNAME, "w1")}
    add_volume(cluster, "spare", **pinned)
    database = add_volume(cluster, "db", claimRef={"namespace": "shop", "name": "d-0"}, **pinned)
    for arguments in (
        ResetArguments("w1", drain=DrainSettings(confirmed=True, answered=True)),
        ResetArguments("w1"),
        ResetArguments("w1", force=True),
        ResetArguments("w1", successor="w3"),
    ):
        refusal = refusal_of(cluster, arguments)
        assert ("shop/d-0" in refusal, "spare" in refusal, "--abandon-volumes" in refusal) == (True, False, True)
    assert not cluster.coordinator.records.require_host("w1").leaving
    plan = cluster.start("reset", ResetArguments("w1"), dry_run=True)
    assert any("--abandon-volumes" in warning for warning in plan.warnings)

    cluster.api.patch("persistentvolumes", database, {"status": {"phase": "Released"}})
    cluster.do(require_consent(ResetArguments("w1"), cluster.coordinator))
    cluster.api.patch("persistentvolumes", database, {"status": {"phase": "Bound"}})
    with pytest.raises(Refused):
        cluster.start("reset", ResetArguments("w1"))
    assert cluster.run("reset", ResetArguments("w1", abandon_volumes=True)).status == "succeeded"


def test_volumes_that_cannot_be_listed_stop_all_but_a_forced_removal(cluster):
    def fail(request):
        if request.target.resource == "persistentvolumes":
            raise Unavailable("no API server answers")

    cluster.intercept(fail)
    assert "--abandon-volumes" in refusal_of(cluster, ResetArguments("w1"))
    assert cluster.start("reset", ResetArguments("w1", force=True)).id


def test_a_removal_names_the_host_paths_that_its_pods_claim(cluster):
    for name, node, source in (
        ("here", "w1", {"hostPath": PATH}),
        ("there", "w2", {"hostPath": PATH}),
        ("shared", "w1", {"nfs": {"server": "nas", **PATH}}),
    ):
        add_volume(cluster, name, claimRef={"namespace": "default", "name": name}, **source)
        add_pod_with_claim(cluster, name, node)
    plan = cluster.start("reset", ResetArguments("w1", True, None), dry_run=True)
    assert [(loss.kind, loss.message) for loss in plan.losses] == [
        ("local-volume", "PersistentVolume here (claim default/here)")
    ]


def test_only_the_volumes_of_evicted_pods_are_awaited(simulate):
    def wait(*settings):
        return cluster.do(await_volumes(cluster.coordinator, "w1", DrainSettings(*settings)))

    def report(ready, *in_use):
        handles = [f"kubernetes.io/csi/{DRIVER}^{handle}" for handle in in_use]
        status = {"conditions": [{"type": "Ready", "status": ready}], "volumesInUse": handles}
        cluster.api.pin("nodes", cluster.node("w1"), {"status": status})

    def taint_cp1(taints):
        cluster.api.patch("nodes", cluster.node("cp1"), {"spec": {"taints": taints}})

    cluster = simulate(1, 1)
    add_volume(cluster, "logs", csi={"driver": DRIVER, "volumeHandle": "disk-2"})
    add_pod_with_claim(cluster, "logs", "w1")
    of_logs = STILL_HERE["spec"] | {"source": {"persistentVolumeName": "logs"}}
    cluster.api.add(STILL_HERE | {"metadata": {"name": "logs"}, "spec": of_logs})
    cluster.api.add(STILL_HERE)
    usual_taints = cluster.node("cp1")["spec"]["taints"]
    taint_cp1([])

    report("Unknown", "disk-1", "disk-2")
    assert wait() is None, "a dead host unmounts nothing"
    report("True", "disk-1", "disk-2")
    assert wait() == "volume data to be detached from w1"
    assert wait(0.0, "ignore") is None
    with pytest.raises(KubefortError, match="volume data"):
        wait(0.0)
    taint_cp1(usual_taints)  # the driver's controller has no node, so only the kubelet can make progress
    assert wait() == f"volume kubernetes.io/csi/{DRIVER}^disk-1 to be detached from w1"
    report("True", "disk-2")
    assert wait() is None


@pytest.mark.slow
async def test_the_api_accepts_the_changes_of_the_lived_in_cluster(tmp_path):
    async with api_server(tmp_path, CURRENT, "--disable-admission-plugins=ServiceAccount") as server:
        api, counts = server.client, []
        await api.request("POST", "/api/v1/namespaces", {"metadata": {"name": other_team.NAMESPACE}})
        for _, change in zip(range(7), other_team.changes(), strict=False):
            await api.request(change.method, change.path, change.body)
            deployments = await api.list("Deployment", other_team.NAMESPACE, "apps/v1")
            counts.append(sum(deployment["spec"]["replicas"] for deployment in deployments))
    assert counts == [1, 2, 3, 3, 2, 0, 1]
