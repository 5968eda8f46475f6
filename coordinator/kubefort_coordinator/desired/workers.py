"""Remove the settings that only control-plane hosts need from a worker's spec. They can hold credentials."""

from __future__ import annotations

import msgspec
from kubefort.kubeadm.names import PROXY
from kubefort.model.cluster import CAName, Cluster, ComponentSettings, EtcdSnapshots, ProvidedCA
from kubefort.model.spec import Balancer

_NODE_PORTS = "service-node-port-range"


def worker_settings(cluster: Cluster, balancer: Balancer | None) -> Cluster:
    """Return the settings for a worker that runs `balancer`.

    It keeps the NodePort range for its firewall, and the API server's SANs, which its own certificate must not have.
    """
    own = ("kubelet", "containerd", PROXY, *((balancer.kind,) if balancer else ()))
    components = {name: settings for name, settings in cluster.components.items() if name in own}
    if ports := cluster.component("kube-apiserver").flag(_NODE_PORTS):
        components["kube-apiserver"] = ComponentSettings(extra_args={_NODE_PORTS: ports})
    external: dict[CAName, ProvidedCA] = {name: ProvidedCA("") for name in cluster.external_cas if name == "kubernetes"}
    return msgspec.structs.replace(
        cluster,
        components=components,
        certificate_authorities=external,
        etcd_snapshots=EtcdSnapshots(),
        external_etcd=(),
        etcd_cert_sans=(),
    )
