"""An upgrade and a rollback keep what the owner has set on kube-proxy and CoreDNS. The API server is real."""

import copy
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
import yaml
from kubefort.errors import Unavailable
from kubefort.kubeadm.names import OWN_PROXY, READ_AT_START
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.objects.install import install
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects, cluster_objects
from msgspec.structs import replace

from tests.lab.artifacts import CURRENT, OLDEST
from tests.support.parity import sample
from tests.support.parity.api_server import api_server
from tests.support.paths import REPOSITORY
from tests.support.servers.processes import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("owners_edits")]

Object = dict[str, Any]
PATHS = {
    "DaemonSet": "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-proxy",
    "Deployment": "/apis/apps/v1/namespaces/kube-system/deployments/coredns",
    "Service": "/api/v1/namespaces/kube-system/services/kube-dns",
}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


@pytest.fixture(scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[KubernetesClient]:
    async with api_server(tmp_path_factory.mktemp("api"), CURRENT) as server:
        yield server.client


def wanted(kind: str, version: str, **settings: Any) -> Object:
    cluster = replace(sample.cluster(version), **settings)
    return next(item for item in addon_objects(cluster, sample.artifacts(version)) if item["kind"] == kind)


async def edited(api: KubernetesClient, kind: str, patch: Object, installer: str = "kubefort") -> Object:
    """Install the oldest version again, and return the object after `kubectl patch`."""
    original = wanted(kind, OLDEST)
    await api.delete(kind, original["metadata"]["name"], "kube-system", original["apiVersion"])
    await eventually(lambda: api.apply(original, installer), but=Unavailable)
    path = f"{PATHS[kind]}?fieldManager=kubectl-patch"
    return await api.request("PATCH", path, patch, "application/strategic-merge-patch+json")


def pod(**spec: Any) -> Object:
    return {"spec": {"template": {"spec": spec}}}


def container(name: str, **fields: Any) -> Object:
    return pod(containers=[{"name": name, **fields}])


def with_image_of(live: Object, other: Object) -> Object:
    """Return the spec of `live` with the image of `other`."""
    spec: Object = copy.deepcopy(live["spec"])
    if "template" in spec:
        spec["template"]["spec"]["containers"][0]["image"] = other["spec"]["template"]["spec"]["containers"][0]["image"]
    return spec


EDITS = [
    (
        "DaemonSet",
        yaml.safe_load((REPOSITORY / "tests/support/cases/rollouts/kube-proxy-parked.patch.yaml").read_text()),
    ),
    ("DaemonSet", pod(nodeSelector=None, tolerations=[{"key": "own", "operator": "Exists"}])),
    ("DaemonSet", pod(priorityClassName="system-cluster-critical")),
    ("DaemonSet", pod(volumes=[{"name": "lib-modules", "hostPath": None, "emptyDir": {}}])),
    ("DaemonSet", container("kube-proxy", command=["/usr/local/bin/kube-proxy", "--v=4"], args=["--own"])),
    ("DaemonSet", container("kube-proxy", env=[{"name": "NODE_NAME", "valueFrom": None, "value": "a"}])),
    ("DaemonSet", container("kube-proxy", env=[{"name": "OWN", "value": "a"}], imagePullPolicy="Always")),
    ("DaemonSet", {"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}}}),
    ("DaemonSet", {"spec": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": "30%"}}}}),
    ("DaemonSet", {"metadata": {"labels": {"team": "a"}}, "spec": {"template": {"metadata": {"labels": {"b": "c"}}}}}),
    ("Deployment", {"spec": {"strategy": {"type": "Recreate", "rollingUpdate": None}}}),
    ("Deployment", container("coredns", args=["-conf", "/etc/own/Corefile"])),
    ("Deployment", container("coredns", livenessProbe={"httpGet": None, "tcpSocket": {"port": 53}})),
    ("Service", {"metadata": {"annotations": {"prometheus.io/scrape": "false"}}, "spec": {"selector": {"a": "b"}}}),
    ("Service", {"spec": {"ports": [{"port": 9153, "targetPort": 9253}]}}),
]


@pytest.mark.parametrize("installer", ["kubefort", "kubeadm"])
@pytest.mark.parametrize(("kind", "patch"), EDITS)
async def test_an_edit_survives_an_upgrade_and_its_rollback(
    api: KubernetesClient, kind: str, patch: Object, installer: str
) -> None:
    before = await edited(api, kind, patch, installer)
    for version in (CURRENT, OLDEST):
        await install(api, [wanted(kind, version)])
        live = await api.request("GET", PATHS[kind])
        assert live["metadata"]["labels"] == before["metadata"]["labels"]
        assert live["spec"] == with_image_of(live, wanted(kind, version))
        if kind != "Deployment" or version == OLDEST:  # newer versions name the ports of CoreDNS's probes
            assert live["spec"] == with_image_of(before, live)
        if kind == "Service":
            assert live["metadata"]["annotations"] == before["metadata"]["annotations"]


async def test_the_owners_affinity_only_gains_the_rule_for_converted_nodes(api: KubernetesClient) -> None:
    own = {"key": "pool", "operator": "In", "values": ["legacy"]}
    terms = [{"matchExpressions": [own]}, {}]
    await edited(api, "DaemonSet", pod(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}))
    for version in (CURRENT, OLDEST):
        await install(api, [wanted("DaemonSet", version)])
    affinity = (await api.request("GET", PATHS["DaemonSet"]))["spec"]["template"]["spec"]["affinity"]
    narrowed = {"matchExpressions": [own, {"key": OWN_PROXY, "operator": "DoesNotExist"}]}
    assert affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [narrowed, {}]


async def test_the_image_and_the_settings_are_not_the_owners(api: KubernetesClient) -> None:
    patch = container("kube-proxy", image="own")
    patch["spec"]["template"]["metadata"] = {"annotations": {READ_AT_START: "own"}}
    await edited(api, "DaemonSet", patch)
    for settings in ({"mode": "ipvs"}, {}):  # the second only removes a field
        expected = wanted("DaemonSet", CURRENT, kube_proxy=settings)
        await install(api, [expected])
        live = await api.request("GET", PATHS["DaemonSet"])
        assert live["spec"] == with_image_of(live, expected)
        assert live["spec"]["template"]["metadata"] == expected["spec"]["template"]["metadata"]


async def test_only_objects_that_change_are_sent_and_a_dry_run_changes_none(api: KubernetesClient) -> None:
    def objects(version: str) -> list[Object]:
        cluster = sample.cluster(version)
        artifacts = sample.artifacts(version)
        return cluster_objects(cluster, artifacts, [sample.FIRST], b"ca") + addon_objects(cluster, artifacts)

    await eventually(lambda: install(api, objects(OLDEST)), but=Unavailable)
    await install(api.dry_running(), objects(CURRENT))
    service = await api.request("GET", PATHS["Service"])
    await api.dry_running().delete_exactly("Service", "kube-dns", "kube-system", "v1", service["metadata"]["uid"])
    with mock.patch.object(api, "apply") as apply:
        await install(api, objects(OLDEST))
    assert apply.call_args_list == []
