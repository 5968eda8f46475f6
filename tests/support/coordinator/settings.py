"""A value of every setting, and a coordinator that has a cluster with them, but no hosts."""

import gzip
import json
from typing import Any

import msgspec
from kubefort.config import addon_files, kubectl_yaml, loader
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    ConvertArguments,
    LoadBalancerArguments,
    PowerSettingsArguments,
    ServicePoolArguments,
    StoreArguments,
)
from kubefort.model.settings import defaults, host_files
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import with_run_modes
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.apply import planner
from kubefort_coordinator.lifecycle.reconfigure import effects, load_balancer

SECRET = "hunter2"
KEY = """-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEO2KVBjY2nT0Pe54ayrx6IC9oisIF
0Z3zYleUqlnLCBkLlcATIrux3wodtH95vO4v+fu2G3rFrhoUP443kl+PrQ==
-----END PUBLIC KEY-----
"""
ETCD_CA = {"etcd": {"certFile": "/root/etcd-ca.crt", "keyFile": "/root/etcd-ca.key"}}
API_SERVER = {
    "runMode": "static-pod",
    "extraArgs": {
        "audit-log-maxage": "30",
        "api-audiences": ["on", "1e3"],
        "feature-gates": "AllAlpha=false,AllBeta=true",
        "oidc-issuer-url": f"https://me:{SECRET}@login.example.org",
        "oidc-client-id": "kubernetes",
    },
    "extraEnvs": {"ANY": SECRET},
    "extraVolumes": [
        {
            "name": "audit",
            "hostPath": "/var/log/audit",
            "mountPath": "/var/log/audit",
            "readOnly": False,
            "pathType": "Directory",
        }
    ],
    "patch": {"spec": {"containers": [{"name": "kube-apiserver", "env": [{"name": "A", "value": SECRET}]}]}},
}

SAMPLES: dict[str, Any] = {
    # A value other than the default for each setting, as in cluster.yaml. Put SECRET wherever a secret can be.
    "kubernetesVersion": "v1.35.6",
    "name": "no",
    "domain": "example.internal",
    "endpoint": "api.example.org:443",
    "vip": {
        "address": "10.0.0.100",
        "interface": "eth1",
        "vrid": 7,
        "intervalMs": 500,
        "transport": "multicast",
        "mode": "bgp",
    },
    "loadBalancer": "nginx",
    "loadBalancerPort": 9443,
    "failover": {"moveAfterSeconds": 7, "resetAfterSeconds": 70},
    "podSubnets": ["10.32.0.0/16"],
    "nodeCidrMaskSize": {"ipv4": 25, "ipv6": 112},
    "serviceSubnets": ["10.64.0.0/20"],
    "podNetwork": "external",
    "podTunnel": "always",
    "podMtu": 9000,
    "containerRuntime": {"source": "host"},
    "keyAlgorithm": "RSA-2048",
    "encryptionAtRest": False,
    "certSans": ["api.example.org"],
    "components": {"kube-apiserver": API_SERVER, "etcd": {"runMode": "systemd"}, "haproxy": {"runMode": "docker"}},
    "etcdSnapshots": {
        "intervalHours": 0,
        "retention": 3,
        "s3": {
            "bucket": "backups",
            "endpoint": "https://s3.example.org",
            "region": "eu",
            "prefix": "a/",
            "credentialsFile": "password",
        },
        "recipients": ["age1cuz8q830jtpdcc86tyc242vg2e2xa9z26hwg0l2c7pm85fp2y4kqvvx0j9"],
    },
    "rebootSchedule": {
        "windows": ["Sat 02:00-05:00"],
        "update": True,
        "maxUnavailable": "25%",
        "deleteEmptydirData": True,
        "rebootTimeoutMinutes": 7,
        "gateCommand": ["/bin/true"],
        "gateTimeoutMinutes": 7,
        "minHealthySeconds": 7,
        "minPodUptimeSeconds": 7,
        "ignoreGates": ["errors"],
        "ignoreWorkloads": ["ci"],
    },
    "certificateAuthorities": ETCD_CA,
    "externalEtcd": ["https://10.0.0.21:2379"],
    "store": "etcd",
    "deadHostSeconds": 5,
    "files": [
        {"path": "/etc/a", "source": "password", "components": ["kubelet"], "allHosts": True},
        {"path": "/etc/b", "content": f"password: {SECRET}\n", "mode": "0644"},
        {"path": "/etc/c", "content": ""},
    ],
    "registries": {
        "registry.example.org": {"username": "me", "passwordFile": "password", "caFile": "ca.crt"},
        "docker.io": {"mirrors": ["https://mirror.example.org"], "insecureSkipVerify": True, "plainHttp": True},
    },
    "proxy": {
        "httpProxy": "http://proxy.example.org:3128",
        "httpsProxy": "http://proxy.example.org:3128",
        "noProxy": [".example.org"],
        "username": "me",
        "passwordFile": "password",
    },
    "kubelet": {"maxPods": 200, "shutdownGracePeriod": None, "staticPodURLHeader": {"X-Who": [SECRET]}},
    "kubeletServingCertificates": "signed",
    "kubeProxy": {"mode": "nftables"},
    "dns": "none",
    "etcdCertSans": ["etcd.example.org"],
    "trustedKeys": [KEY],
    "profile": "cis",
    "profiling": True,
    "denyExternalIPs": False,
    "addons": [
        {"name": "a", "manifests": ["secret.yaml"], "namespace": "a", "wait": False, "timeoutSeconds": 7},
        {"name": "local", "chart": {"path": "chart.tgz"}, "images": ["example.org/web:1"]},
        {
            "name": "b",
            "chart": {"repository": "https://charts.example.org", "name": "web", "version": "1.2.3"},
            "values": {"any": SECRET},
            "valuesFiles": ["secret.yaml"],
        },
        {"name": "local-path", "values": {"any": SECRET}},
        {"name": "kube-network-policies", "version": "v9.0.0", "sha256": "a" * 64},
    ],
    "serviceLoadBalancer": {
        "addresses": ["10.0.0.200-10.0.0.220"],
        "vrid": 7,
        "interface": "eth1",
        "loadBalancerClass": "example.org/own",
        "requireClass": True,
        "nodeGraceSeconds": 7,
        "pools": [
            {"name": "routed", "addresses": ["198.51.100.0/28"], "mode": "bgp", "autoAssign": False},
            {"name": "office", "addresses": ["10.0.9.0/28"], "interface": "eth2"},
        ],
    },
    "nodePools": [
        {
            "name": "gpu",
            "labels": {"example.org/token": "a1b2c3"},
            "taints": [{"key": "gpu", "effect": "NoSchedule", "registrationOnly": True}],
            "sysctls": {"vm.swappiness": "1", "vm.max_map_count": None},
            "kernelModules": ["nvidia"],
            "kubelet": {"maxPods": 30, "staticPodURLHeader": {"X-Who": [SECRET]}},
            "kubeletExtraArgs": {"manifest-url-header": f"X-Who:{SECRET}"},
            "files": [{"path": "/etc/a", "source": "password"}, {"path": "/etc/b", "content": "plain"}],
        }
    ],
    "sysctls": {"vm.max_map_count": "262144"},
    "kernelModules": ["nvme_tcp"],
    "networkPolicies": "ignored",
    "patches": {
        "check": True,
        "windows": ["Sun 02:00-05:00"],
        "delayHours": 24,
        "binariesUrl": "https://mirror.example.org/kubernetes",
        "registry": "https://registry.example.org",
        "githubUrl": "https://mirror.example.org/github",
    },
    "notifications": {
        "destinations": [{"name": "on-call", "urlFile": "password"}],
        "heartbeatUrlFile": "password",
        "errorAfterMinutes": 10,
    },
    "controlPlaneWorkloads": True,
    "fencing": {"enabled": True, "maxMissing": 2},
    "bgp": {
        "localAS": 65010,
        "peers": [
            {"address": "10.0.0.253", "as": 65001, "localAS": 65011, "hosts": ["cp1"], "passwordFile": "password"},
            {"address": "10.0.0.254", "as": 65002, "hostSelector": {"example.org/auth": "true"}, "bfd": True},
            {"address": "169.254.0.1", "as": 65003, "multihop": 2},
        ],
        "bfd": {"intervalMs": 70, "multiplier": 7},
        "communities": ["10:20"],
        "announcePodRanges": True,
        "acceptRoutes": True,
        "announceHostAddresses": True,
    },
}
NEEDS: dict[str, dict[str, Any]] = {
    "vip": {"bgp": SAMPLES["bgp"]},
    "serviceLoadBalancer": {"bgp": SAMPLES["bgp"]},
    "externalEtcd": {"certificateAuthorities": ETCD_CA},
}
"""Setting → the other settings that its sample requires."""

HOSTS: list[dict[str, Any]] = [
    {
        "name": "cp1",
        "role": "control-plane",
        "address": "10.0.0.1",
        "runModes": {"kube-scheduler": "docker"},
        "bmc": {"address": "redfish://10.9.0.1", "username": "me", "passwordFile": "password", "caFile": "password"},
    },
    {
        "name": "w1",
        "role": "worker",
        "address": "10.0.0.2",
        "labels": {"example.org/auth": "true", "size": "010"},
        "taints": [{"key": "dedicated", "effect": "NoSchedule", "value": "yes"}],
        "runModes": {"kube-proxy": "systemd"},
        "kubelet": {"maxPods": 50},
        "kubeletExtraArgs": {"manifest-url-header": f"X-Who:{SECRET}"},
        "bmc": {
            "address": "redfish://10.9.0.2",
            "username": "me",
            "passwordFile": "password",
            "certificateSHA256": "12" * 32,
            "requireUUID": False,
            "systemUUID": "4c4c4544-0042-3510-8054-b7c04f4d3232",
        },
    },
]
KEYS = {each.name: each.encode_name for each in msgspec.structs.fields(Cluster)}
NAMES = {key: name for name, key in KEYS.items()}


def stored_hosts(coordinator: Coordinator) -> tuple[HostEntry, ...]:
    stored = {"password": coordinator.pki.store_file(SECRET.encode())}
    return host_files.with_stored_bmcs(msgspec.convert(HOSTS, tuple[HostEntry, ...]), stored)


def create(coordinator: Coordinator, **settings: Any) -> Cluster:
    """Record the cluster that `kfctl init` makes of these settings. No file that they name exists afterwards."""
    text = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "hosts": HOSTS, **settings})
    file, _ = loader.parse(text.encode(), "cluster.yaml")
    cluster, manifest = file.cluster("v1.36.2"), coordinator.directory / "secret.yaml"
    manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}}))
    manifest.with_name("chart.tgz").write_bytes(gzip.compress(SECRET.encode()))
    stored = {name: coordinator.pki.store_file(e) for name, e in addon_files.read(cluster, manifest.parent).items()}
    manifest.unlink()
    manifest.with_name("chart.tgz").unlink()
    cluster = host_files.with_sources(cluster, lambda _: coordinator.pki.store_file(SECRET.encode()))
    cluster = addon_files.with_stored(cluster, stored)
    derived = f"{cluster.vip.address if cluster.vip else '10.0.0.1'}:{8443 if 'loadBalancer' in settings else 6443}"
    recorded = msgspec.structs.replace(cluster, endpoint=cluster.endpoint or derived)
    coordinator.records.put_cluster(
        ClusterRecord(recorded, "cp1", bootstrapped=True, defaults_version=defaults.CURRENT)
    )
    for number, each in enumerate(stored_hosts(coordinator)):
        host = HostRecord(each.name, each.role, each.address, Facts(each.name, "m", each.address), number, "node")
        own = {"labels": each.labels, "taints": each.taints, "run_modes": each.run_modes, "kubelet": each.own_kubelet}
        coordinator.records.put_host(msgspec.structs.replace(host, joined=True, bmc=each.bmc, **own))
    for addon in cluster.all_addons:
        record = content.record_of(coordinator, addon)
        ADDON_TABLE.put(coordinator.records, msgspec.structs.replace(record, applied=content.digest(addon), ready=True))
    return cluster


def plan(coordinator: Coordinator, data: object) -> Steps:
    return planner.plan(ApplyArguments("view.yaml", kubectl_yaml.dump(data).encode()), coordinator)


def outcome(coordinator: Coordinator, steps: Steps, wanted: Cluster) -> Cluster:
    """Return the settings that the operations record."""
    cluster, replace = coordinator.records.require_cluster().cluster, msgspec.structs.replace
    for kind, step in steps.operations:
        match step:
            case ConfigureArguments():
                cluster = effects.requested(step, cluster)
            case ConvertArguments() if step.cluster_wide:
                cluster = with_run_modes(cluster, dict.fromkeys(step.components, step.to))
            case LoadBalancerArguments():
                new = load_balancer.requested(coordinator, step)
                cluster = replace(cluster, load_balancer=new.load_balancer, vip=new.vip, endpoint=new.endpoint)
            case PowerSettingsArguments() if step.fencing:
                cluster = replace(cluster, fencing=step.fencing)
            case ServicePoolArguments():
                cluster = replace(cluster, service_load_balancer=step.pool)
            case StoreArguments():
                cluster = replace(cluster, store=step.to)
            case _ if kind == "addons":
                cluster = replace(cluster, addons=wanted.addons)
    return cluster
