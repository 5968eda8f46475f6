"""The ConfigMaps that `kubeadm join`, `kubeadm upgrade` and `kubeadm token create` read.

kubeadm-config   the cluster's settings
kubelet-config   what `kubeadm join` writes to /var/lib/kubelet/config.yaml
cluster-info     the endpoint and the CA; the bootstrap signer adds a signature (jws-kubeconfig-ID) for each token
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path

from kubefort.kubeadm import hardening
from kubefort.kubeadm.flags import HOST_ADDRESS, mask_flags
from kubefort.kubeadm.kubelet import configuration
from kubefort.kubeadm.names import COORDINATORS_KEY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import Cluster, arguments
from kubefort.model.versions import VersionRules
from kubefort.system.paths import ETCD_DATA, PKI

from kubefort_coordinator.core.clients.kubernetes.objects.shapes import (
    BOOTSTRAPPERS,
    NODES,
    PUBLIC,
    SYSTEM,
    config_map,
    group,
    image,
    readable_config_map,
    to_yaml,
    user,
)

_V1BETA4 = "kubeadm.k8s.io/v1beta4"
_COMPONENTS = {
    "apiServer": "kube-apiserver",
    "controllerManager": "kube-controller-manager",
    "scheduler": "kube-scheduler",
}


def kubeadm_config(cluster: Cluster, rules: VersionRules, artifacts: Sequence[Artifact]) -> list[Object]:
    """Return the kubeadm-config ConfigMap and the RBAC objects for reading it."""
    data = {"ClusterConfiguration": to_yaml(cluster_configuration(cluster, rules, artifacts))}
    readers = [group(BOOTSTRAPPERS), group(NODES)]
    return [
        config_map("kubeadm-config", SYSTEM, data),
        *readable_config_map("kubeadm:nodes-kubeadm-config", "kubeadm-config", readers, SYSTEM),
    ]


def cluster_configuration(cluster: Cluster, rules: VersionRules, artifacts: Sequence[Artifact]) -> Object:
    """Return kubeadm's ClusterConfiguration, in the API version for this Kubernetes minor version."""
    networking = {"dnsDomain": cluster.domain, "serviceSubnet": ",".join(cluster.service_subnets)}
    if cluster.pod_subnets:
        networking["podSubnet"] = ",".join(cluster.pod_subnets)
    document: Object = {
        "apiVersion": rules.config_api,
        "kind": "ClusterConfiguration",
        "certificatesDir": str(PKI),
        "clusterName": cluster.name,
        "controlPlaneEndpoint": cluster.endpoint,
        "dns": {},
        "etcd": {"local": {"dataDir": str(ETCD_DATA), **_settings(cluster, "etcd", rules, volumes=False)}},
        "imageRepository": image(artifacts, "kube-apiserver").rpartition("/")[0],
        "kubernetesVersion": cluster.kubernetes_version,
        "networking": networking,
        **{key: _settings(cluster, component, rules) for key, component in _COMPONENTS.items()},
    }
    if cluster.etcd_cert_sans:
        document["etcd"]["local"] |= {key: list(cluster.etcd_cert_sans) for key in ("serverCertSANs", "peerCertSANs")}
    if cluster.external_etcd:
        client = {"certFile": f"{PKI}/apiserver-etcd-client.crt", "keyFile": f"{PKI}/apiserver-etcd-client.key"}
        external = {"endpoints": list(cluster.external_etcd), "caFile": f"{PKI}/etcd/ca.crt", **client}
        document["etcd"] = {"external": external}
    api_server = document["apiServer"]
    if cluster.cert_sans:
        api_server["certSANs"] = list(cluster.cert_sans)
    if rules.config_api == _V1BETA4:
        document["encryptionAlgorithm"] = cluster.key_algorithm
        document["caCertificateValidityPeriod"] = "87600h0m0s"
        document["certificateValidityPeriod"] = "8760h0m0s"
        document["proxy"] = {"disabled": True} if proxy_mode(cluster) == "none" else {}
        document["dns"] = {"disabled": True} if cluster.dns == "none" else {}
    else:
        api_server["timeoutForControlPlane"] = "4m0s"
    if rules.minor < 30:
        api_server["extraArgs"] = {"authorization-mode": "Node,RBAC"} | api_server.get("extraArgs", {})
    return document


def _settings(cluster: Cluster, component: str, rules: VersionRules, volumes: bool = True) -> Object:
    """Include the hardening: an API server that kubeadm sets up without the encryption key could read no Secret."""
    settings = cluster.component(component)
    names = {v.name for v in settings.extra_volumes}
    targets = {Path(v.mount_path) for v in settings.extra_volumes}
    added = [
        v for v in hardening.volumes(component, cluster) if v.name not in names and Path(v.mount_path) not in targets
    ]
    document: Object = {}
    masks = mask_flags(cluster) if component == "kube-controller-manager" else {}
    given = arguments({**hardening.flags(component, cluster), **masks, **settings.extra_args})
    if flags := [(name, value) for name, value in given if HOST_ADDRESS not in value]:  # kubeadm has no equivalent
        document["extraArgs"] = (
            [{"name": name, "value": value} for name, value in flags] if rules.config_api == _V1BETA4 else dict(flags)
        )
    if volumes and (added or settings.extra_volumes):
        document["extraVolumes"] = [
            {"name": v.name, "hostPath": v.host_path, "mountPath": v.mount_path, "readOnly": v.read_only}
            | ({"pathType": v.path_type} if v.path_type else {})
            for v in (*added, *settings.extra_volumes)
        ]
    if settings.extra_envs and rules.config_api == _V1BETA4:
        document["extraEnvs"] = [{"name": name, "value": value} for name, value in settings.extra_envs.items()]
    return document


def kubelet_config(cluster: Cluster, rules: VersionRules, cgroup_driver: str, cgroup_version: int) -> list[Object]:
    """Return the kubelet-config ConfigMap and its RBAC objects."""
    document = kubelet_configuration(cluster, rules, cgroup_driver, cgroup_version)
    readers = [group(NODES), group(BOOTSTRAPPERS)]
    return [
        config_map("kubelet-config", SYSTEM, {"kubelet": to_yaml(document)}),
        *readable_config_map("kubeadm:kubelet-config", "kubelet-config", readers, SYSTEM),
    ]


def kubelet_configuration(cluster: Cluster, rules: VersionRules, cgroup_driver: str, cgroup_version: int) -> Object:
    """Return the KubeletConfiguration for this cgroup driver ("systemd" or "cgroupfs") and version (1 or 2)."""
    document: Object = {"cgroupDriver": cgroup_driver}
    if cluster.kubelet_serving_certificates == "verified" and not cluster.kubelet.get("tlsCertFile"):
        document["serverTLSBootstrap"] = True  # a node without an agent gets its certificate through the CSR API
    if rules.fail_cgroup_v1 and cgroup_version == 1:
        document["failCgroupV1"] = False
    return configuration(cluster, document)


def cluster_info(cluster: Cluster, ca_pem: bytes, control_planes: Sequence[Node]) -> list[Object]:
    """Return the cluster-info ConfigMap and the RBAC objects that allow anonymous reads of it."""
    kubeconfig: Object = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {
                "name": "",
                "cluster": {
                    "certificate-authority-data": base64.b64encode(ca_pem).decode(),
                    "server": f"https://{cluster.endpoint}",
                },
            }
        ],
        "contexts": None,
        "current-context": "",
        "preferences": {},
        "users": None,
    }
    info = config_map("cluster-info", PUBLIC, {"kubeconfig": to_yaml(kubeconfig)})
    if len(control_planes) > 1:
        info["metadata"]["annotations"] = {COORDINATORS_KEY: ",".join(plane.address for plane in control_planes)}
    return [
        info,
        *readable_config_map(
            "kubeadm:bootstrap-signer-clusterinfo", "cluster-info", [user("system:anonymous")], PUBLIC
        ),
    ]
