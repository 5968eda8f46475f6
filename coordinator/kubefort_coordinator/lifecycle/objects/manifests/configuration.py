"""The ConfigMaps that `kubeadm join`, `kubeadm upgrade` and `kubeadm token create` read.

kubeadm-config   the cluster's settings
kubelet-config   what `kubeadm join` writes to /var/lib/kubelet/config.yaml
cluster-info     the endpoint and the CA; the bootstrap signer adds a signature (jws-kubeconfig-ID) for each token
"""

import base64
from collections.abc import Sequence
from pathlib import Path

from kubefort.kubeadm import hardening
from kubefort.kubeadm.flags import HOST_ADDRESS, admission_flags, mask_flags
from kubefort.kubeadm.kubelet import configuration
from kubefort.kubeadm.names import COORDINATORS_KEY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import Cluster, Volume, arguments
from kubefort.model.versions import VersionRules
from kubefort.system.paths import ETCD_DATA, PKI

from kubefort_coordinator.core.clients.kubernetes.shapes import (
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
        "etcd": _etcd_section(cluster, rules),
        "imageRepository": image(artifacts, "kube-apiserver").rpartition("/")[0],
        "kubernetesVersion": cluster.kubernetes_version,
        "networking": networking,
        "apiServer": _api_server_section(cluster, rules),
        "controllerManager": _component_section(cluster, "kube-controller-manager", rules),
        "scheduler": _component_section(cluster, "kube-scheduler", rules),
    }
    if rules.config_api == _V1BETA4:
        document["encryptionAlgorithm"] = cluster.key_algorithm
        document["caCertificateValidityPeriod"] = "87600h0m0s"
        document["certificateValidityPeriod"] = "8760h0m0s"
        document["proxy"] = {"disabled": True} if proxy_mode(cluster) == "none" else {}
        document["dns"] = {"disabled": True} if cluster.dns == "none" else {}
    return document


def _etcd_section(cluster: Cluster, rules: VersionRules) -> Object:
    if cluster.external_etcd:
        external = {
            "endpoints": list(cluster.external_etcd),
            "caFile": f"{PKI}/etcd/ca.crt",
            "certFile": f"{PKI}/apiserver-etcd-client.crt",
            "keyFile": f"{PKI}/apiserver-etcd-client.key",
        }
        return {"external": external}
    local = {"dataDir": str(ETCD_DATA), **_component_section(cluster, "etcd", rules)}
    local.pop("extraVolumes", None)  # kubeadm has no such field for etcd
    if cluster.etcd_cert_sans:
        local["serverCertSANs"] = list(cluster.etcd_cert_sans)
        local["peerCertSANs"] = list(cluster.etcd_cert_sans)
    return {"local": local}


def _api_server_section(cluster: Cluster, rules: VersionRules) -> Object:
    section = _component_section(cluster, "kube-apiserver", rules)
    if cluster.cert_sans:
        section["certSANs"] = list(cluster.cert_sans)
    if rules.config_api != _V1BETA4:
        section["timeoutForControlPlane"] = "4m0s"
    if rules.minor < 30:
        section["extraArgs"] = {"authorization-mode": "Node,RBAC"} | section.get("extraArgs", {})
    return section


def _component_section(cluster: Cluster, component: str, rules: VersionRules) -> Object:
    """Return the extraArgs, extraVolumes and extraEnvs of a component, as far as it has any.

    They include the hardening: an API server that kubeadm sets up without the encryption key could read no Secret.
    """
    section: Object = {}
    flags = _extra_flags(cluster, component)
    # kubeadm's v1beta4 takes the flags as a list. The older format takes a map, and has no extraEnvs.
    if flags and rules.config_api == _V1BETA4:
        section["extraArgs"] = [{"name": name, "value": value} for name, value in flags]
    elif flags:
        section["extraArgs"] = dict(flags)
    volumes = _extra_volumes(cluster, component)
    if volumes:
        section["extraVolumes"] = [_host_path_mount(volume) for volume in volumes]
    environment = cluster.component(component).extra_envs
    if environment and rules.config_api == _V1BETA4:
        section["extraEnvs"] = [{"name": name, "value": value} for name, value in environment.items()]
    return section


def _extra_flags(cluster: Cluster, component: str) -> list[tuple[str, str]]:
    """Return the name and the value of each flag that a component has in addition to kubeadm's."""
    mask_sizes = mask_flags(cluster) if component == "kube-controller-manager" else {}
    flags = {**hardening.flags(component, cluster), **mask_sizes, **cluster.component(component).extra_args}
    if component == "kube-apiserver":
        flags |= admission_flags(cluster)
    # kubeadm has no placeholder for the address of the host.
    return [(name, value) for name, value in arguments(flags) if HOST_ADDRESS not in value]


def _extra_volumes(cluster: Cluster, component: str) -> list[Volume]:
    """Return the volumes of the hardening, then the configured ones, which replace those of the same name or path."""
    configured = cluster.component(component).extra_volumes
    names = {volume.name for volume in configured}
    mount_paths = {Path(volume.mount_path) for volume in configured}
    volumes = []
    for volume in hardening.volumes(component, cluster):
        if volume.name not in names and Path(volume.mount_path) not in mount_paths:
            volumes.append(volume)
    volumes.extend(configured)
    return volumes


def _host_path_mount(volume: Volume) -> Object:
    mount: Object = {
        "name": volume.name,
        "hostPath": volume.host_path,
        "mountPath": volume.mount_path,
        "readOnly": volume.read_only,
    }
    if volume.path_type:
        mount["pathType"] = volume.path_type
    return mount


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
    readers = [user("system:anonymous")]
    return [info, *readable_config_map("kubeadm:bootstrap-signer-clusterinfo", "cluster-info", readers, PUBLIC)]
