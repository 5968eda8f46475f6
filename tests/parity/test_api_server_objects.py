"""Real API servers accept Kubefort's objects, applying them again changes nothing, and kubeadm can read them."""

import base64
import copy
import re
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import Taint
from kubefort.system.process import run
from kubefort_coordinator.core.clients.kubernetes.client import MERGE, ApiError
from kubefort_coordinator.features.host_failure.endpoints import removable_on
from kubefort_coordinator.features.host_failure.node_leases import renew
from kubefort_coordinator.lifecycle.hosts.node_labels import node_patch
from kubefort_coordinator.lifecycle.nodes import admission
from kubefort_coordinator.lifecycle.objects.install import install
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects, cluster_objects
from kubefort_coordinator.lifecycle.workloads import eviction as drain

from tests.lab.artifacts import CURRENT, OLDEST, fetch_binaries
from tests.support.parity import sample
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.paths import REPOSITORY
from tests.support.servers.processes import eventually, free_ports, run_process
from tests.support.servers.webhook import webhook

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(params=[OLDEST, CURRENT], scope="module")
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
async def server(version: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiServer]:
    async with api_server(tmp_path_factory.mktemp(f"api-{version}"), version) as made:
        yield made


def objects(version: str, server: ApiServer) -> list[dict[str, Any]]:
    cluster, artifacts = sample.cluster(version), sample.artifacts(version)
    return [
        *cluster_objects(cluster, artifacts, [sample.FIRST], server.ca.certificate),
        *addon_objects(cluster, artifacts),
    ]


async def stored(server: ApiServer, wanted: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    found = {}
    for o in wanted:
        meta = o["metadata"]
        got = await server.client.get(o["kind"], meta["name"], meta.get("namespace", ""), o["apiVersion"])
        assert got is not None
        found[f"{o['kind']} {meta['name']}"] = got
    return found


async def test_applying_all_objects_is_idempotent(version: str, server: ApiServer) -> None:
    assert await server.client.version() == version
    wanted = objects(version, server)
    await eventually(lambda: install(server.client, wanted), but=Unavailable)
    before = await stored(server, wanted)
    await install(server.client, wanted)
    after = await stored(server, wanted)
    assert len(before) == len(wanted)
    changed = [n for n in before if before[n]["metadata"]["resourceVersion"] != after[n]["metadata"]["resourceVersion"]]
    assert changed == []


async def test_operator_changes_are_preserved(version: str, server: ApiServer) -> None:
    wanted = objects(version, server)
    await eventually(lambda: install(server.client, wanted), but=Unavailable)
    await server.client.patch("Deployment", "coredns", {"spec": {"replicas": 3}}, "kube-system", "apps/v1")
    await server.client.patch("ConfigMap", "coredns", {"data": {"Corefile": ". {\n}\n"}}, "kube-system")
    await install(server.client, wanted)
    deployment = await server.client.get("Deployment", "coredns", "kube-system", "apps/v1")
    corefile = await server.client.get("ConfigMap", "coredns", "kube-system")
    assert deployment is not None
    assert corefile is not None
    assert deployment["spec"]["replicas"] == 3
    assert corefile["data"]["Corefile"] == ". {\n}\n"


@pytest.mark.parametrize("resources", [{}, {"limits": {"cpu": "50m"}}, {"requests": {"cpu": "1"}}])
async def test_kube_proxy_requests_cpu_unless_it_exists(version: str, server: ApiServer, resources: object) -> None:
    def container(daemon_set: dict[str, Any]) -> Any:
        return daemon_set["spec"]["template"]["spec"]["containers"][0]

    async def installed() -> object:
        await eventually(lambda: install(server.client, [wanted]), but=Unavailable)
        return container((await stored(server, [wanted]))["DaemonSet kube-proxy"])["resources"]

    wanted = next(each for each in objects(version, server) if each["kind"] == "DaemonSet")
    path = "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-proxy"
    assert await installed() == {"requests": {"cpu": "100m"}}
    await server.client.request("DELETE", path)
    owners = copy.deepcopy(wanted)
    container(owners)["resources"] = resources
    assert await server.client.create_if_missing(owners)
    assert await installed() == resources
    await server.client.request("DELETE", path)


def kubeconfig(server: ApiServer, directory: Path) -> Path:
    """Write an admin kubeconfig and return its path."""
    user = server.ca.issue("kubernetes-admin", "system:masters")
    ca = directory / "ca.crt"
    ca.write_bytes(server.ca.certificate)
    certificate, key = user.write(directory, "admin")
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "c", "cluster": {"server": server.url, "certificate-authority": str(ca)}}],
        "users": [{"name": "u", "user": {"client-certificate": str(certificate), "client-key": str(key)}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    path = directory / "admin.conf"
    path.write_text(yaml.safe_dump(document))
    return path


async def run_kubeadm(version: str, *arguments: str, **environment: str) -> str:
    """Run kubeadm of this version, assert that it succeeds, and return its output."""
    kubeadm = fetch_binaries(version) / "kubeadm"
    done = await run(str(kubeadm), *arguments, timeout=120.0, env=environment, check=False)
    assert done.code == 0, f"{done.stdout[-2000:]}\n{done.stderr[-3000:]}"
    return done.stdout


async def test_kubeadm_can_create_a_token_and_join(version: str, server: ApiServer, tmp_path: Path) -> None:
    address = server.url.removeprefix("https://")
    cluster = msgspec.structs.replace(sample.cluster(version), endpoint=address)
    artifacts = sample.artifacts(version)
    here = cluster_objects(cluster, artifacts, [sample.FIRST], server.ca.certificate)
    await eventually(lambda: install(server.client, [*here, *addon_objects(cluster, artifacts)]), but=Unavailable)
    configuration = kubeconfig(server, tmp_path)
    printed = await run_kubeadm(version, "token", "create", "--print-join-command", f"--kubeconfig={configuration}")
    command = re.search(r"kubeadm join (\S+) --token (\S+)\s+--discovery-token-ca-cert-hash (sha256:\S{64})", printed)
    assert command is not None, printed
    assert command[1] == address

    manager = fetch_binaries(version) / "kube-controller-manager"
    argv = [str(manager), f"--kubeconfig={configuration}", "--controllers=bootstrapsigner", "--leader-elect=false"]
    argv += ["--bind-address=127.0.0.1", f"--secure-port={free_ports(1)[0]}", f"--cert-dir={tmp_path}"]
    with run_process(tmp_path / "manager.log", *argv) as signer:

        async def signed() -> None:
            info = await server.client.get("ConfigMap", "cluster-info", "kube-public")
            assert info is not None
            assert f"jws-kubeconfig-{command[2].partition('.')[0]}" in info["data"]

        await eventually(signed, signer)
    arguments = ["join", command[1], "--token", command[2], "--discovery-token-ca-cert-hash", command[3]]
    if version == OLDEST:
        # The preflight phase runs discovery and reads every ConfigMap.
        arguments[1:1] = ["phase", "preflight"]
    else:
        arguments += ["--dry-run"]
    output = await run_kubeadm(
        version, *arguments, "--ignore-preflight-errors=all", "--node-name=w9", KUBEADM_JOIN_DRYRUN_DIR=str(tmp_path)
    )
    assert "[preflight] Reading configuration from the" in output


async def test_bootstrap_token_can_read_the_join_config_maps(version: str, server: ApiServer) -> None:
    await eventually(lambda: install(server.client, objects(version, server)), but=Unavailable)
    bootstrapper = server.client_of("system:bootstrap:abcdef", "system:bootstrappers:kubeadm:default-node-token")
    for wanted in ("kubeadm-config", "kubelet-config", "kube-proxy"):
        # The authorizer sees a new role only after a short delay.
        found = await eventually(lambda w=wanted: bootstrapper.get("ConfigMap", w, "kube-system"), but=ApiError)  # type: ignore[misc]
        assert found is not None
    with pytest.raises(ApiError) as refused:
        await bootstrapper.list("Secret", "kube-system")
    assert (refused.value.code, refused.value.reason) == (403, "Forbidden")


async def test_node_labelling_is_idempotent_and_keeps_existing_values(version: str, server: ApiServer) -> None:
    present = {"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}
    created = await server.client.create_if_missing(
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m1"}, "spec": {"taints": [present]}}
    )
    assert created
    assert not await server.client.create_if_missing({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m1"}})
    node = Node(
        "m1", "10.1.2.3", "control-plane", ("10.244.0.0/24",), {"zone": "a"}, (Taint("own", "NoExecute", "yes"),)
    )
    cluster = sample.cluster(version)
    current = await server.client.get("Node", "m1")
    assert current is not None
    patch = node_patch(current, node, cluster)
    await server.client.patch_node("m1", patch)
    with pytest.raises(Unavailable):
        await server.client.patch_node("m1", patch)
    marked = await server.client.get("Node", "m1")
    assert marked is not None
    assert node_patch(marked, node, cluster) == {}
    assert marked["spec"]["podCIDRs"] == ["10.244.0.0/24"]
    assert marked["metadata"]["labels"]["zone"] == "a"
    keys = {t["key"] for t in marked["spec"]["taints"]}
    assert {"node.kubernetes.io/not-ready", "node-role.kubernetes.io/control-plane", "own"} <= keys
    assert await server.client.node_ready("m1") == (False, "the kubelet of m1 has not reported yet")
    assert await server.client.delete_node("m1")
    assert not await server.client.delete_node("m1")
    assert await server.client.node_ready("m1") == (False, "the node m1 has not registered yet")


async def test_unknown_kinds_are_discovered(server: ApiServer) -> None:
    wanted = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local"},
        "provisioner": "kubernetes.io/no-provisioner",
    }
    await server.client.apply(wanted)
    found = await server.client.list("StorageClass", "", "storage.k8s.io/v1")
    assert [o["metadata"]["name"] for o in found] == ["local"]
    with pytest.raises(Unavailable, match=r"does not serve Widget of example\.org/v1"):
        await server.client.get("Widget", "w", "", "example.org/v1")


async def test_client_fails_over_from_an_unreachable_server(server: ApiServer) -> None:
    (port,) = free_ports(1)
    dead = f"https://127.0.0.1:{port}"
    client = server.client_of("kubefort", "system:masters", dead, server.url)
    assert await client.ready() == (True, "")
    assert await client.get("ConfigMap", "nothing", "default") is None
    alone = server.client_of("kubefort", "system:masters", dead)
    ok, why = await alone.ready()
    assert not ok
    assert dead in why
    with pytest.raises(Unavailable, match=dead):
        await alone.version()


async def create_pods(server: ApiServer, namespace: str, *names: str) -> list[dict[str, Any]]:
    """Create a namespace with the label `test: NAMESPACE`, a StatefulSet, and pods of it. No controller runs."""
    api, labels = server.client, {"test": namespace}
    container = {"name": "a", "image": "a", "resources": {"requests": {"cpu": "100m"}}}
    spec = {"containers": [container], "automountServiceAccountToken": False}
    template = {"metadata": {"labels": labels}, "spec": spec}
    await api.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}})
    metadata = {"name": "default", "namespace": namespace}
    await api.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata})
    kind = {"apiVersion": "apps/v1", "kind": "StatefulSet"}
    wanted = {"serviceName": "a", "selector": {"matchLabels": labels}, "template": template}
    uid = (await api.apply({**kind, "metadata": metadata, "spec": wanted}))["metadata"]["uid"]
    owners = [{**kind, "name": "default", "uid": uid, "controller": True}]
    for name in names:
        own = {"name": name, "namespace": namespace, "labels": labels, "ownerReferences": owners}
        await api.create_if_missing(
            {"apiVersion": "v1", "kind": "Pod", "metadata": own, "spec": spec | {"nodeName": "w"}}
        )
    return await api.list("Pod", namespace)


async def add_webhook(server: ApiServer, namespace: str, resource: str, client: dict[str, Any]) -> None:
    """Add the webhook of the case dead-webhook.yaml, for one namespace and with these changes."""
    wanted = yaml.safe_load((REPOSITORY / "tests/data/workloads/dead-webhook.yaml").read_text())
    (hook,) = wanted["webhooks"]
    hook["rules"][0]["resources"] = [resource]
    hook |= {"namespaceSelector": {"matchLabels": {"test": namespace}}, **({"clientConfig": client} if client else {})}
    await server.client.apply(wanted | {"metadata": {"name": namespace}})


async def expect_refusal(server: ApiServer, pods: list[dict[str, Any]], reason: str) -> str:
    """Wait until the replacement of these pods is refused for this reason, and return the message."""

    async def refused() -> str:
        found = await admission.check(server.client, pods)
        assert [each.reason for _, each in found.refused] == [reason], found
        return found.refused[0][1].message

    return await eventually(refused)


async def test_a_webhook_that_refuses_evictions_is_like_a_budget(
    version: str, server: ApiServer, tmp_path: Path
) -> None:
    codes = {f"code-{code}": code for code in (400, 403, 429, 500, 503)}
    pods = await create_pods(server, "evictions", *codes, "later")
    with webhook(tmp_path, server.ca, lambda request: codes.get(request["name"], 0)) as url:
        trust = base64.b64encode(server.ca.certificate).decode()
        await add_webhook(server, "evictions", "pods/eviction", {"url": url, "caBundle": trust})

        async def dry_runs() -> None:
            kind = {"apiVersion": "policy/v1", "kind": "Eviction"}
            names = ({"name": name, "namespace": "evictions"} for name in (*codes, "later"))
            found = [await server.client.dry_run({**kind, "metadata": each}) for each in names]
            assert [each and each.code for each in found] == [*codes.values(), None]

        await eventually(dry_runs)
        assert await server.client.list("Pod", "evictions") == pods
        refusals = await drain.remove(server.client, map(drain.full_name, pods))
    assert set(refusals) == {f"evictions/{name}" for name in codes}
    assert all("gone.example.org" in refusal for refusal in refusals.values())
    left = await server.client.list("Pod", "evictions")
    assert [each["metadata"]["name"] for each in admission.replaceable(left)] == [*codes]


async def test_a_dead_webhook_refuses_replacements_only_in_its_namespaces(server: ApiServer) -> None:
    pods, exempt = await create_pods(server, "dead", "db"), await create_pods(server, "exempt", "db")
    await add_webhook(server, "dead", "pods", {})
    assert "gone.example.org" in await expect_refusal(server, pods, "InternalError")
    assert await admission.check(server.client, exempt) == ([], [])
    assert await server.client.dry_run(admission.replacement(pods[0], None)) is not None
    copy = admission.replacement(exempt[0], None)
    assert await server.client.dry_run(copy | {"metadata": copy["metadata"] | {"name": "new"}}) is None
    assert await server.client.list("Pod", "exempt") == exempt


async def test_a_quota_refuses_a_replacement_only_if_the_old_pod_frees_too_little(server: ApiServer) -> None:
    pods, api = await create_pods(server, "quota", "db"), server.client

    async def limit(cpu: str) -> None:
        hard, metadata = {"requests.cpu": cpu}, {"name": "cpu", "namespace": "quota"}
        quota = await api.apply(
            {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": {"hard": hard}}
        )
        status = {"hard": hard, "used": {"requests.cpu": "100m"}}
        await api.request("PUT", "/api/v1/namespaces/quota/resourcequotas/cpu/status", quota | {"status": status})

    await limit("50m")
    await expect_refusal(server, pods, "Forbidden")
    await limit("150m")
    refusal = await api.dry_run(admission.replacement(pods[0], None))
    assert refusal is not None
    assert refusal.reason == "Forbidden"
    assert await admission.check(api, pods) == ([], [])


@pytest.mark.parametrize("admits_admins", [True, False])
async def test_a_replacement_is_tried_as_its_controller(server: ApiServer, tmp_path: Path, admits_admins: bool) -> None:
    namespace = f"admins-{admits_admins}".lower()
    pods, users = await create_pods(server, namespace, "db"), set()

    def code(request: dict[str, Any]) -> int:
        users.add(request["userInfo"]["username"])
        return 0 if ("system:masters" in request["userInfo"]["groups"]) == admits_admins else 403

    async def judged() -> None:
        found = await admission.check(server.client, pods)
        assert users == {"system:serviceaccount:kube-system:statefulset-controller"}
        assert ([each.code for _, each in found.refused], found.unknown) == ([403] * admits_admins, [])

    with webhook(tmp_path, server.ca, code) as url:
        trust = base64.b64encode(server.ca.certificate).decode()
        await add_webhook(server, namespace, "pods", {"url": url, "caBundle": trust})
        await eventually(judged)


async def test_every_impersonated_controller_may_create_pods(server: ApiServer) -> None:
    (pod,) = await create_pods(server, "controllers", "db")

    async def admitted() -> None:
        for version, kind in admission._CONTROLLERS:
            pod["metadata"]["ownerReferences"][0] |= {"apiVersion": version, "kind": kind}
            assert await admission.check(server.client, [pod]) == ([], [])

    await eventually(admitted)


async def test_pods_that_exceed_a_page_are_all_drained_and_taken_out_of_services(server: ApiServer) -> None:
    (first,), api = await create_pods(server, "large", "db"), server.client
    names = [f"large-{each:02}" for each in range(30)]
    spec = {"nodeName": "crowded", "containers": [{"name": "a", "image": "a", "args": ["<" * 200_000]}]}
    ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    for name in names:
        metadata = {"name": name, "namespace": "large", "ownerReferences": first["metadata"]["ownerReferences"]}
        await api.create_if_missing({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        await api.request("PATCH", f"/api/v1/namespaces/large/pods/{name}/status", ready, MERGE)
    pods = await drain.pods_of(api, "crowded")
    assert [each["metadata"]["name"] for each in pods] == names
    assert len(msgspec.json.encode(pods)) < 100_000
    assert await admission.check(api, pods) == ([], [])
    endpoints = [
        {"addresses": ["10.0.0.1"], "nodeName": "crowded", "targetRef": {"name": names[-1]}},
        {"addresses": ["10.0.0.2"], "nodeName": "other"},
    ]
    header = {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4"}
    await api.apply({**header, "metadata": {"name": "web", "namespace": "large"}, "endpoints": endpoints})
    removable = await removable_on(api, "crowded", ())
    assert removable.pods == pods[-1:]


async def test_pace_of_kube_proxy_ends_with_the_next_install_and_replaces_no_pod(
    version: str, server: ApiServer
) -> None:
    (plain,) = (each for each in objects(version, server) if each["kind"] == "DaemonSet")
    faster = copy.deepcopy(plain)
    faster["spec"]["updateStrategy"]["rollingUpdate"] = {"maxUnavailable": 7}
    specs = []
    for wanted in (faster, plain):
        await eventually(partial(install, server.client, [wanted]), but=Unavailable)
        specs.append((await stored(server, [wanted]))["DaemonSet kube-proxy"]["spec"])
    assert [each["updateStrategy"]["rollingUpdate"]["maxUnavailable"] for each in specs] == [7, 1]
    assert specs[0]["template"] == specs[1]["template"]


async def test_node_lease_is_advanced(server: ApiServer) -> None:
    api, place = server.client, ("kube-node-lease", "coordination.k8s.io/v1")
    lease = {"apiVersion": place[1], "kind": "Lease", "metadata": {"name": "cp1", "namespace": place[0]}}
    await eventually(
        lambda: api.apply({**lease, "spec": {"renewTime": "2027-01-01T00:00:00.000001Z"}}), but=Unavailable
    )
    await renew(api, "cp1")
    assert (await api.get("Lease", "cp1", *place) or {})["spec"] == {"renewTime": "2027-01-01T00:00:01.000001Z"}
