"""Adopt what the real kubeadm makes of an operator's settings, and start the real API server with the result."""

import base64
import json
import ssl
import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from kfctl.actions.adoption.adopt_config import KubeadmState, cluster_file, losses
from kubefort.config import loader
from kubefort.config.flag_check import name_problems
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import EtcdMembership, Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.system.paths import MANIFESTS
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.static_pod import canonical_manifest
from kubefort_agent.core.runmodes.static_pod import manifest
from kubefort_agent.system.facts import HostFacts

from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.kfctl.kubeadm import found
from tests.support.kubeadm.cases import AUTHORIZATION, CASES, fragment
from tests.support.parity import sample
from tests.support.parity.kubeadm_output import ADDRESS, NODE, Stock, control_plane
from tests.support.servers.processes import Process, eventually, free_ports

pytestmark = pytest.mark.timeout(900)


def mirror_pods(theirs: Stock) -> list[dict[str, Any]]:
    """Return kubeadm's manifests as kubelet submits them to the API server."""
    pods = [theirs.document(MANIFESTS / f"{name}.yaml") for name in CONTROL_PLANE_COMPONENTS]
    for pod in pods:
        pod["metadata"]["name"] += f"-{NODE}"
        pod["metadata"].setdefault("annotations", {})["kubernetes.io/config.mirror"] = "0"
        pod["spec"] |= {"nodeName": NODE, "tolerations": [{"operator": "Exists", "effect": "NoExecute"}]}
    return pods


def adopted(theirs: Stock, changes: dict[str, Any], pods: list[dict[str, Any]] | None = None) -> Context:
    """Return what a host is given after the adoption of kubeadm's manifests."""
    pods = pods or mirror_pods(theirs)
    network = {"dnsDomain": "cluster.local", "serviceSubnet": "10.96.0.0/12", "podSubnet": "10.244.0.0/16"}
    state = found(**{"clusterName": "kubernetes", "networking": network, **changes})
    state.nodes[1]["status"]["addresses"][0]["address"] = ADDRESS
    state = replace(state, api_servers=pods[1:2], pods=pods)
    assert losses(state) == []
    text = yaml.safe_dump(cluster_file(state) | {"kubernetesVersion": theirs.version})
    cluster = loader.parse(text.encode(), "adopted")[0].cluster()
    etcd = EtcdMembership(((NODE, f"https://{ADDRESS}:2380"),), "new")
    node = Node(NODE, ADDRESS, "control-plane")
    spec = NodeSpec(1, cluster, node, "node", etcd=etcd, artifacts=sample.artifacts(theirs.version))
    return Context(spec, HostFacts(containerd_version="1.7.24"))


def test_default_manifests_have_no_edits(theirs: Stock) -> None:
    assert adopted(theirs, {}).spec.cluster.components.keys().isdisjoint(CONTROL_PLANE_COMPONENTS)


async def test_unmodified_cluster_needs_no_decision(theirs: Stock) -> None:
    maps = {each["metadata"]["name"]: each["data"] for each in theirs.objects if each["kind"] == "ConfigMap"}
    info = {"kubeletVersion": theirs.version, "containerRuntimeVersion": "containerd://1.7.24"}
    status = {"nodeInfo": info, "addresses": [{"type": "InternalIP", "address": ADDRESS}]}
    pods, keys = mirror_pods(theirs), {f"/{each.relative_to(theirs.root)}" for each in theirs.root.rglob("*.key")}
    state = KubeadmState(maps, [{"metadata": {"name": NODE}, "status": status}], pods[1:2], keys, pods=pods)
    file, warnings = loader.parse(yaml.safe_dump(cluster_file(state)).encode(), "adopted")
    assert (warnings, losses(state), await name_problems(file.cluster(), lambda _: None, strict=True)) == ([], [], [])


async def test_binary_rejects_a_feature_gate_that_is_locked() -> None:
    settings = ComponentSettings(extra_args={"feature-gates": "SidecarContainers=false"})
    for name in ("kube-scheduler", "kubelet"):
        cluster = Cluster(CURRENT, components={name: settings})
        problems = await name_problems(cluster, fetch_binaries(CURRENT).joinpath, strict=False)
        assert [each.severity for each in problems] == ["error"]


@pytest.mark.parametrize("in_config_map", [True, False])
@pytest.mark.parametrize("case", CASES)
def test_adopted_pods_equal_kubeadms(case: str, in_config_map: bool, tmp_path: Path) -> None:
    """Settings that are not in the ConfigMap stand for manual edits."""
    theirs = control_plane(CURRENT, tmp_path, fragment(case))
    context = adopted(theirs, fragment(case) if in_config_map else {})
    for name in CONTROL_PLANE_COMPONENTS:
        pods: list[Any] = [manifest(component(name, context), context), theirs.document(MANIFESTS / f"{name}.yaml")]
        for pod in pods:
            del pod["spec"]["containers"][0]["image"]
        ours, kubeadms = (yaml.safe_load(canonical_manifest(yaml.safe_dump(pod).encode())) for pod in pods)
        if case == "volume-same-name" and not in_config_map and name == "kube-apiserver":
            ours, kubeadms = (each["spec"]["containers"] for each in (ours, kubeadms))  # the volume's type differs
        assert ours == kubeadms


async def test_api_server_starts_with_all_cases(tmp_path: Path) -> None:
    theirs = control_plane(CURRENT, tmp_path, fragment(*CASES), "certs all", "kubeconfig super-admin")
    theirs.file(AUTHORIZATION[0]).parent.mkdir()
    theirs.file(AUTHORIZATION[0]).write_text(AUTHORIZATION[1])
    context = adopted(theirs, fragment(*CASES))
    command = component("kube-apiserver", context).command
    flags = [each.replace("=/etc/", f"={theirs.root}/etc/") for each in command[1:] if not each.startswith("--etcd-")]
    port, client, peer = free_ports(3)
    binaries, url = fetch_binaries(CURRENT), f"http://127.0.0.1:{client}"
    urls = (
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls=http://127.0.0.1:{peer}",
    )
    local = (f"--etcd-servers={url}", f"--secure-port={port}", "--bind-address=127.0.0.1")
    tls = ssl.create_default_context(cafile=theirs.file("/etc/kubernetes/pki/ca.crt"))
    tls.check_hostname, tls.verify_flags = False, ssl.VERIFY_DEFAULT

    async def ready() -> None:
        with urllib.request.urlopen(f"https://127.0.0.1:{port}/readyz", timeout=20, context=tls) as response:
            assert response.status == 200

    def admitted(pod: dict[str, Any]) -> dict[str, Any]:
        pods = f"https://127.0.0.1:{port}/api/v1/namespaces/kube-system/pods?dryRun=All"
        request = urllib.request.Request(pods, json.dumps(pod).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=60, context=tls) as response:
            return dict(json.load(response))

    processes = (
        Process(tmp_path / "etcd.log", str(binaries / "etcd"), f"--data-dir={tmp_path}/etcd", *urls),
        Process(tmp_path / "api.log", str(binaries / "kube-apiserver"), *flags, *local),
    )
    try:
        await eventually(ready, *processes, but=OSError, seconds=400)
        user = theirs.document("/etc/kubernetes/super-admin.conf")["users"][0]["user"]
        (tmp_path / "admin.pem").write_bytes(b"".join(map(base64.b64decode, user.values())))
        tls.load_cert_chain(tmp_path / "admin.pem")
        # The defaults that the API server adds to a pod are not edits, and it accepts Kubefort's manifests.
        assert adopted(theirs, fragment(*CASES), [*map(admitted, mirror_pods(theirs))]) == context
        for name, pod in zip(CONTROL_PLANE_COMPONENTS, mirror_pods(theirs), strict=True):
            ours: Any = manifest(component(name, context), context)
            admitted(pod | {"spec": ours["spec"] | {"nodeName": NODE}})
    finally:
        for process in processes:
            process.kill()


@pytest.mark.parametrize(
    ("flags", "accepted"),
    [
        ({"enable-logs-handler": "false"}, True),  # hidden
        ({"feature-gates": "KMSv1=true"}, True),  # deprecated, so not in the help
        ({"no-such-flag": "1"}, False),
        ({"feature-gates": "NoSuchGate=true"}, False),
    ],
)
async def test_binary_decides_on_unlisted_names(flags: dict[str, Any], accepted: bool) -> None:
    cluster = Cluster("v1.36.2", components={"kube-apiserver": ComponentSettings(extra_args=flags)})
    problems = await name_problems(cluster, fetch_binaries(CURRENT).joinpath, strict=False)
    assert [each.severity for each in problems] == ([] if accepted else ["error"])
