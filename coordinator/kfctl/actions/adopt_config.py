"""From what kubeadm keeps in a cluster (configurations v1beta2 to v1beta4, nodes) to cluster.yaml. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.kubeadm.certificates import CA_FILES
from kubefort.model.cluster import CONTROL_PLANE, WORKER
from kubefort.model.versions import parse, rules
from kubefort.system.paths import ETCD_DATA, PKI

Object = dict[str, Any]

_SECTIONS = {
    "kube-apiserver": "apiServer",
    "kube-controller-manager": "controllerManager",
    "kube-scheduler": "scheduler",
}
_ENDPOINT = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint"
_OURS = {
    "apiVersion",
    "kind",
    "cgroupDriver",
    "containerRuntimeEndpoint",
    "resolvConf",
    "rotateCertificates",
    "kubeconfig",
}
"""Of kubelet's and kube-proxy's configurations: what follows from the host, or from other settings."""
_ZERO_COUNTS = {"conntrack", "iptables", "evictionHard", "evictionSoft", "oomScoreAdj", "healthzPort"}
"""Elsewhere kubeadm writes 0 and 0s for what nobody has set."""


@dataclass(frozen=True)
class KubeadmState:
    """ConfigMaps of kube-system (name → data), Nodes, the API servers' Pods, and the files in /etc/kubernetes/pki."""

    maps: Mapping[str, Mapping[str, str]]
    nodes: Sequence[Object]
    api_servers: Sequence[Object]
    files: Collection[str]

    def document(self, name: str, key: str) -> Object:
        """Raises Refused where there is no such ConfigMap."""
        try:
            return dict(yaml.safe_load(self.maps[name][key]))
        except (KeyError, TypeError, ValueError, yaml.YAMLError) as error:
            raise Refused(
                f"kube-system has no ConfigMap {name} with a {key} that can be read",
                "only a cluster that kubeadm made, with its kube-proxy, can be adopted",
            ) from error

    @property
    def cluster(self) -> Object:
        return self.document("kubeadm-config", "ClusterConfiguration")

    @property
    def kubelet(self) -> Object:
        return self.document(rules(parse(self.cluster["kubernetesVersion"])).kubelet_config_map, "kubelet")

    @property
    def endpoints(self) -> dict[str, str]:
        """Node → host:port of its API server."""
        return {pod["spec"]["nodeName"]: pod["metadata"]["annotations"].get(_ENDPOINT, "") for pod in self.api_servers}


def cluster_file(found: KubeadmState) -> Object:
    """Raises Refused that lists all that Kubefort cannot take over."""
    if obstacles := [*_obstacles(found)]:
        raise Refused("\n".join(obstacles), "nothing was changed; see docs/tasks/adopt-kubeadm.md")
    said = found.cluster
    network, shared = said["networking"], said.get("controlPlaneEndpoint", "")
    endpoint = shared or min(found.endpoints.values())
    endpoint = endpoint if endpoint.rpartition(":")[2].isdigit() else host_port(endpoint.strip("[]"))
    components = {name: _settings(section) for name, section in _sections(said).items()}
    components["kubelet"] = {"patch": _chosen(found.kubelet)}
    components["kube-proxy"] = {"patch": _chosen(found.document("kube-proxy", "config.conf"))}
    if not network.get("podSubnet"):  # its pod network gives out addresses by itself
        components["kube-controller-manager"].setdefault("extraArgs", {}).setdefault("allocate-node-cidrs", "false")
        components["kube-proxy"]["patch"].setdefault("clusterCIDR", "")
    document = {
        "apiVersion": "kubefort.dev/v1",
        "kind": "Cluster",
        "kubernetesVersion": said["kubernetesVersion"],
        "name": said["clusterName"],
        "domain": network["dnsDomain"],
        "endpoint": endpoint,
        "loadBalancer": "none" if endpoint in found.endpoints.values() else "external",
        "podNetwork": "external",
        "podSubnets": [each for each in network.get("podSubnet", "").split(",") if each],
        "serviceSubnets": network["serviceSubnet"].split(","),
        "keyAlgorithm": "ECDSA-P256" if said.get("encryptionAlgorithm", "").startswith("ECDSA") else "RSA-2048",
        "certSans": (said.get("apiServer") or {}).get("certSANs"),
        "certificateAuthorities": _cas(found),
        "externalEtcd": said["etcd"].get("external", {}).get("endpoints"),
        "components": {name: settings for name, settings in components.items() if settings},
        "hosts": sorted((_host(found, node) for node in found.nodes), key=lambda host: (host["role"], host["name"])),
    }
    return {key: value for key, value in document.items() if value}


def _obstacles(found: KubeadmState) -> Iterator[str]:
    said = found.cluster
    for node in found.nodes:
        host, info = _host(found, node), node["status"]["nodeInfo"]
        if info["kubeletVersion"] != said["kubernetesVersion"]:
            yield f"{host['name']} has {info['kubeletVersion']}, the cluster {said['kubernetesVersion']}"
        if not info["containerRuntimeVersion"].startswith("containerd:"):
            yield f"{host['name']} runs its pods with {info['containerRuntimeVersion']}, not with containerd"
        if host["role"] == CONTROL_PLANE and found.endpoints.get(host["name"]) != host_port(host["address"]):
            yield f"{host['name']} has no API server at its node's address {host['address']} and port {API_PORT}"
    sections = _sections(said)
    for theirs, ours in ((said["certificatesDir"], PKI), (sections["etcd"].get("dataDir", str(ETCD_DATA)), ETCD_DATA)):
        if theirs != str(ours):
            yield f"{theirs} is used in the place of {ours}"
    for name, section in sections.items():
        if len(_settings(section).get("extraArgs", ())) < len(section.get("extraArgs") or ()):
            yield f"{name} has a flag twice in extraArgs"
        yield from (f"{name} has {key}" for key in ("extraEnvs", "serverCertSANs", "peerCertSANs") if section.get(key))


def _sections(said: Object) -> dict[str, Object]:
    return {"etcd": said["etcd"].get("local") or {}, **{name: said.get(key) or {} for name, key in _SECTIONS.items()}}


def _host(found: KubeadmState, node: Object) -> Object:
    name, labels = node["metadata"]["name"], node["metadata"].get("labels") or {}
    address = next((each["address"] for each in node["status"]["addresses"] if each["type"] == "InternalIP"), "")
    plane = name in found.endpoints or "node-role.kubernetes.io/control-plane" in labels
    return {"name": name, "role": CONTROL_PLANE if plane else WORKER, "address": address}


def _cas(found: KubeadmState) -> Object:
    """One whose key is not there is an external one, for kubeadm as well."""
    places = {name: str(path) for name, path in CA_FILES.items()}
    places["etcd"] = found.cluster["etcd"].get("external", {}).get("caFile") or places["etcd"]
    keys = {name: f"{path.removesuffix('.crt')}.key" for name, path in places.items()}
    return {
        name: {"certFile": path, **({"keyFile": keys[name]} if keys[name] in found.files else {})}
        for name, path in places.items()
    }


def _settings(section: Object) -> Object:
    flags = section.get("extraArgs") or {}
    volumes = [
        {"readOnly": False, **{key: value for key, value in each.items() if key != "pathType"}}
        for each in section.get("extraVolumes") or ()
    ]
    named = flags if isinstance(flags, dict) else {each["name"]: each["value"] for each in flags}
    return {key: value for key, value in (("extraArgs", named), ("extraVolumes", volumes)) if value}


def _chosen(configuration: Object, zero_counts: bool = False) -> Object:
    """What somebody has set."""
    found: Object = {}
    for key, value in configuration.items():
        counts = zero_counts or key in _ZERO_COUNTS
        value = _chosen(value, counts) if isinstance(value, dict) else value
        if key not in _OURS and value not in (None, "", {}) and (counts or str(value) not in ("0", "0s")):
            found[key] = value
    return found
