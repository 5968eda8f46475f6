"""Build the configuration that `kfctl adopt` reads from a kubeadm cluster."""

from typing import Any

import yaml
from kfctl.actions.adoption.adopt_config import KubeadmState


def found(
    runtime: str = "containerd://1.7.24", port: int = 6443, address: str = "10.0.0.1", **changes: Any
) -> KubeadmState:
    config = {
        "kubernetesVersion": "v1.35.6",
        "clusterName": "shop",
        "certificatesDir": "/etc/kubernetes/pki",
        "etcd": {"local": {"dataDir": "/var/lib/etcd"}},
        "networking": {"dnsDomain": "cluster.local", "serviceSubnet": "10.96.0.0/12", "podSubnet": "10.32.0.0/16"},
    }
    maps = {
        "kubeadm-config": {"ClusterConfiguration": yaml.safe_dump(config | changes)},
        "kubelet-config": {"kubelet": "{maxPods: 200, failSwapOn: false, syncFrequency: 0s, logging: {verbosity: 0}}"},
        "kube-proxy": {"config.conf": "{mode: ipvs, conntrack: {maxPerCore: 0, min: null}, portRange: ''}"},
    }
    info = {"kubeletVersion": "v1.35.6", "containerRuntimeVersion": runtime}
    nodes = [
        {"metadata": {"name": name}, "status": {"nodeInfo": info, "addresses": [{"type": "InternalIP", "address": ip}]}}
        for name, ip in (("a", "10.0.0.2"), ("cp1", address))
    ]
    annotations = {"kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint": f"{address}:{port}"}
    server = {"metadata": {"annotations": annotations}, "spec": {"nodeName": "cp1"}}
    return KubeadmState(maps, nodes, [server], {"/etc/kubernetes/pki/ca.key", "/etc/kubernetes/pki/front-proxy-ca.key"})
