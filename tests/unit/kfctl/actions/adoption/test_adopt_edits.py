"""Adoption keeps every field of kubeadm's configuration and every edit of its pods, or asks for a decision."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
import yaml
from kfctl.actions.adoption.adopt import require_decisions
from kfctl.actions.adoption.adopt_config import (
    KubeadmState,
    cluster_file,
    images,
    left_to_owner,
    losses,
    mirrored,
    unseen_losses,
)
from kubefort.config import loader
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.kubeadm.certificates import certificate
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.operations.operation import AdoptArguments
from kubefort.model.settings.cluster import Cluster, Volume
from kubefort_coordinator.features.adopt.operation import etcd_update_warnings, require_same_images

from tests.support.kfctl.kubeadm import found

SCHEDULER = "kube-scheduler"
CONF = "/etc/kubernetes/scheduler.conf"
FLAGS = [f"--{each}kubeconfig={CONF}" for each in ("", "authentication-", "authorization-")] + ["--leader-elect=true"]
LOCAL = "--bind-address=127.0.0.1"


def pod(host: str, *flags: str, volumes: tuple[object, ...] = (), **fields: object) -> dict[str, Any]:
    """Return a scheduler's mirror pod, with the fields that kubelet and the API server add."""
    container = {
        "name": SCHEDULER,
        "image": "registry:5000/kube-scheduler:v1.35.6",
        "command": [SCHEDULER, *FLAGS, *flags],
        "livenessProbe": {"httpGet": {"path": "/livez"}, "failureThreshold": 8, "successThreshold": 1},
        "readinessProbe": {"httpGet": {"path": "/readyz"}},
        "startupProbe": {"httpGet": {"path": "/livez"}},
        "resources": {"requests": {"cpu": "100m"}},
        "terminationMessagePolicy": "File",
    }
    spec = {"nodeName": host, "dnsPolicy": "ClusterFirst", "tolerations": [{"operator": "Exists"}], "volumes": volumes}
    metadata = {"name": f"{SCHEDULER}-{host}", "annotations": {"kubernetes.io/config.hash": host}}
    return {"metadata": metadata, "spec": spec | {"containers": [container | fields]}}


def running(*pods: dict[str, Any], **changes: Any) -> KubeadmState:
    """Return a cluster with the control-plane nodes cp1 and a."""
    state = found(**changes)
    annotations = dict.fromkeys(state.api_servers[0]["metadata"]["annotations"], "10.0.0.2:6443")
    second = {"metadata": {"annotations": annotations}, "spec": {"nodeName": "a"}}
    return replace(state, api_servers=[*state.api_servers, second], pods=pods)


def read(document: object) -> ClusterFile:
    return loader.parse(yaml.safe_dump(document).encode(), "found")[0]


def test_unedited_pods_add_nothing() -> None:
    state = running(pod("cp1", LOCAL), pod("a", LOCAL))
    assert (read(cluster_file(state)).components, losses(state)) == ({}, [])
    assert images(state) == ((SCHEDULER, "v1.35.6"),)


def test_each_hosts_own_address_is_the_same_edit() -> None:
    state = running(pod("cp1", "--bind-address=10.0.0.1"), pod("a", "--bind-address=10.0.0.2"))
    assert read(cluster_file(state)).component(SCHEDULER).extra_args == {"bind-address": "${KUBEFORT_HOST_ADDRESS}"}
    assert losses(state) == []


def test_edits_on_all_hosts_are_kept() -> None:
    edits: dict[str, Any] = {
        "volumes": ({"name": "own", "hostPath": {"path": "/own", "type": "Directory"}},),
        "volumeMounts": [{"name": "own", "mountPath": "/own", "readOnly": True}],
        "env": [{"name": "GOGC", "value": "50"}],
        "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}},
    }
    state = running(*(pod(host, "--config", "/own/a.yaml", "--profiling", **edits) for host in ("cp1", "a")))
    settings = read(cluster_file(state)).component(SCHEDULER)
    assert settings.extra_args == {"config": "/own/a.yaml", "profiling": "true", "bind-address": None}
    assert settings.extra_volumes == (Volume("own", "/own", "/own", True, "Directory"),)
    assert settings.extra_envs == {"GOGC": "50"}
    assert settings.patch == {"spec": {"containers": [{"name": SCHEDULER, "resources": {"limits": {"memory": "1Gi"}}}]}}
    assert losses(state) == []


@pytest.mark.parametrize("decision", ["1", None])
def test_edit_on_one_host_needs_a_decision(decision: str | None) -> None:
    state = running(pod("cp1", LOCAL), pod("a", LOCAL, "--v=1"))
    document, edited = cluster_file(state), cluster_file(state)
    with pytest.raises(Refused):
        require_decisions(losses(state), document, read(document), ("NumCPU",))
    require_decisions(losses(state), document, read(document), ("ManifestEdits",))
    edited["components"] = {SCHEDULER: {"extraArgs": {"v": decision}}}
    require_decisions(losses(state), document, read(edited), ())


def test_trust_store_that_kubeadm_mounts_on_only_some_hosts_is_kept() -> None:
    volume = {"name": "etc-pki", "hostPath": {"path": "/etc/pki", "type": "DirectoryOrCreate"}}
    mounts = [{"name": "etc-pki", "mountPath": "/etc/pki", "readOnly": True}]
    state = running(pod("cp1", LOCAL), pod("a", LOCAL, volumes=(volume,), volumeMounts=mounts))
    assert losses(state) == []
    assert [each.host_path for each in read(cluster_file(state)).component(SCHEDULER).extra_volumes] == ["/etc/pki"]


def test_kubelet_may_be_an_older_patch_version_but_is_never_downgraded() -> None:
    assert read(cluster_file(found(kubernetesVersion="v1.35.7"))).kubernetes_version == "v1.35.7"
    with pytest.raises(Refused):
        cluster_file(found(kubernetesVersion="v1.35.5"))


def test_file_that_omits_a_setting_is_refused() -> None:
    document = cluster_file(found(scheduler={"extraArgs": {"v": "2"}}))
    with pytest.raises(Refused):
        require_decisions([], document, read(cluster_file(found())), ())


@pytest.mark.parametrize(
    "changes",
    [
        {"fieldOfTheFuture": 1},
        {"apiServer": {"fieldOfTheFuture": "a"}},
        {"featureGates": {"RootlessControlPlane": True}},
        {"imageRepository": "registry.example/k8s"},
        {"certificateValidityPeriod": "87600h0m0s"},
    ],
)
def test_field_without_an_equivalent_is_reported(changes: dict[str, Any]) -> None:
    assert [each.check for each in losses(found(**changes))] == ["KubeadmConfig"]


@pytest.mark.parametrize(
    "changes",
    [
        {"etcd": {"local": {"extraArgs": {"data-dir": "/data"}}}},
        {"etcd": {"local": {"extraArgs": {"wal-dir": "/wal"}}}},
        {"etcd": {"external": {"endpoints": ["https://10.0.0.21:2379"], "certFile": "/etc/etcd/client.pem"}}},
        {"apiServer": {"extraArgs": {"secure-port": "443"}}},
    ],
)
def test_field_that_cannot_be_dropped_is_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        cluster_file(found(**changes))


def test_fields_are_kept() -> None:
    flags = {"advertise-address": "10.0.0.1", "service-cluster-ip-range": "10.200.0.1/16"}
    state = found(
        controlPlaneEndpoint="fd00::1",
        encryptionAlgorithm="RSA-4096",
        certificateValidityPeriod="8760h0m0s",
        apiServer={"extraArgs": flags, "extraEnvs": [{"name": "A", "value": "b"}]},
        etcd={"local": {"dataDir": "/var/lib/etcd/", "serverCertSANs": ["a.example"], "peerCertSANs": ["b.example"]}},
    )
    file = read(cluster_file(state))
    assert (file.endpoint, file.key_algorithm, losses(state)) == ("[fd00::1]:6443", "RSA-4096", [])
    assert (file.service_subnets, file.etcd_cert_sans) == (("10.200.0.0/16",), ("a.example", "b.example"))
    assert (file.component("kube-apiserver").extra_args, file.component("kube-apiserver").extra_envs) == (
        {},
        {"A": "b"},
    )


@pytest.mark.parametrize(
    ("tag", "ignored", "accepted"),
    [
        ("3.5.21-0", (), True),
        ("3.5.9-0", (), True),
        ("3.5.30-0", (), False),
        ("3.5.30-0", ("Images",), True),
        ("3.4.9-0", ("all",), False),
        ("3.6.4-0", ("all",), False),
    ],
)
def test_unasked_a_bundle_only_updates_the_patch_of_etcd(tag: str, ignored: tuple[str, ...], accepted: bool) -> None:
    arguments = AdoptArguments(Cluster("v1.33.4"), "cp1", ignored_checks=ignored, images=(("etcd", tag),))
    bundled = [Artifact("image", "etcd", "0" * 64, 1, "registry.k8s.io/etcd:3.5.21-0")]
    assert bool(etcd_update_warnings(arguments, bundled)) == (tag == "3.5.9-0")
    if accepted:
        require_same_images(arguments, bundled)
    else:
        with pytest.raises(Refused):
            require_same_images(arguments, bundled)


def test_flag_that_is_only_in_the_config_map_needs_a_decision() -> None:
    state = running(pod("cp1", LOCAL), pod("a", LOCAL), scheduler={"extraArgs": {"v": "2", "bind-address": "0.0.0.0"}})
    assert read(cluster_file(state)).components == {}
    assert sorted((each.check, each.key) for each in losses(state)) == [
        ("ManifestEdits", "bind-address"),
        ("ManifestEdits", "v"),
    ]


def test_edited_probes_are_kept() -> None:
    timing = {"failureThreshold": 99, "initialDelaySeconds": 10, "periodSeconds": 10, "timeoutSeconds": 15}
    probes: dict[str, Any] = {
        "startupProbe": {"httpGet": {"path": "/livez", "port": 10259}, **timing},
        "livenessProbe": {"httpGet": {"path": "/livez?exclude=log", "port": 10259}},
    }
    state = running(*(pod(host, LOCAL, **probes) for host in ("cp1", "a")))
    kept = {"name": SCHEDULER, "startupProbe": timing, "livenessProbe": {"httpGet": {"path": "/livez?exclude=log"}}}
    assert read(cluster_file(state)).component(SCHEDULER).patch == {"spec": {"containers": [kept]}}


def probed(**request: object) -> dict[str, Any]:
    return {"livenessProbe": {"httpGet": {"path": "/livez", **request}}}


def target(host: str | None, port: int) -> dict[str, Any]:
    return {"livenessProbe": {"httpGet": {"host": host, "port": port, "scheme": "HTTPS"}}}


@pytest.mark.parametrize(
    ("probes", "kept"),
    [
        ({"readinessProbe": None, "startupProbe": None}, {"readinessProbe": None, "startupProbe": None}),
        (probed(path="/healthz") | {"readinessProbe": None}, None),  # as an older kubeadm wrote it
        (probed(host="127.0.0.1", port=10259), None),
        (probed(port=10300), None),
        (probed(host="127.0.0.2", port=10300), target("127.0.0.2", 10300)),
        (probed(port="own") | {"ports": [{"name": "own", "containerPort": 9000}]}, target(None, 9000)),
    ],
)
def test_removed_or_redirected_probe_is_kept(probes: dict[str, Any], kept: dict[str, Any] | None) -> None:
    state = running(*(pod(host, "--bind-address=0.0.0.0", "--secure-port=10300", **probes) for host in ("cp1", "a")))
    expected = {"spec": {"containers": [{"name": SCHEDULER, **kept}]}} if kept else {}
    assert (read(cluster_file(state)).component(SCHEDULER).patch, losses(state)) == (expected, [])


def test_addon_that_the_owner_maintains_loses_nothing() -> None:
    spec = {"template": {"spec": {"containers": [{"name": "coredns", "image": "own.example/coredns:1"}]}}}
    state = replace(running(), addon_objects=[{"metadata": {"name": "coredns"}, "spec": spec}, {"rules": []}])
    kubeconfig = "clusters: [{name: a, cluster: {server: 'https://127.0.0.1:6443'}}]"
    state = replace(state, maps={**state.maps, "kube-proxy": {"kubeconfig.conf": kubeconfig}})
    for left, expected in (
        (left_to_owner("coredns", {}), {"Images", "AddonEdits"}),
        (left_to_owner("none", {}), {"AddonEdits"}),
        (left_to_owner("coredns", {"mode": "none"}), {"Images"}),
    ):
        assert {each.check for each in unseen_losses(state, left)} - {"ManifestEdits"} == expected


def test_served_names_are_kept() -> None:
    served = {
        ("cp1", "apiserver"): ("cp1", "kubernetes", "10.96.0.1", "10.0.0.1", "a.example", "192.0.2.9"),
        ("a", "apiserver"): ("a", "10.0.0.2", "b.example"),
        ("a", "etcd/peer"): ("a", "localhost", "::1", "c.example"),
    }
    file = read(cluster_file(replace(running(apiServer={"certSANs": ["a.example"]}), served=served)))
    assert (file.cert_sans, file.etcd_cert_sans) == (("a.example", "192.0.2.9", "b.example"), ("c.example",))


@pytest.mark.parametrize("name", ["apiserver", "etcd/server"])
@pytest.mark.parametrize("taken", ["a", "cp1"])
def test_settings_are_the_same_after_a_host_was_taken_over(name: str, taken: str) -> None:
    sans, served = ["FD00:0::9"], {("a", name): ("z.example", "192.0.2.9"), ("cp1", name): ("b.example",)}
    state = running(apiServer={"certSANs": sans}, etcd={"local": {"serverCertSANs": sans}})
    before = read(cluster_file(replace(state, served=served))).cluster()
    issued = certificate(name, before, Node(taken, state.control_planes[taken], "control-plane"))
    assert issued is not None
    after = replace(state, served={**served, (taken, name): (*issued.dns_names, *issued.ip_addresses)})
    assert read(cluster_file(after)).cluster() == before


def test_missing_mirror_pod_own_image_and_other_server_are_reported() -> None:
    def checks(state: KubeadmState) -> dict[str, int]:
        return Counter(each.check for each in unseen_losses(state))

    state = running(pod("cp1", LOCAL))
    assert (checks(state), mirrored(state)) == ({"ManifestEdits": 7, "Images": 1}, {"cp1": {SCHEDULER: "cp1"}})
    for server, count in (("10.0.0.1", 0), ("127.0.0.1", 1)):
        kubeconfig = f"clusters: [{{name: a, cluster: {{server: 'https://{server}:6443'}}}}]"
        maps = {**state.maps, "kube-proxy": {"kubeconfig.conf": kubeconfig}}
        assert checks(replace(state, maps=maps)).get("AddonEdits", 0) == count
