"""What adoption does with each field of kubeadm's ClusterConfiguration (v1beta3 and v1beta4). Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.model.document import Object
from kubefort.system.paths import ETCD_DATA, PKI

CONFIG_CHECK = "KubeadmConfig"
_COMPONENT = "extraArgs extraEnvs extraVolumes"
_FIELDS = {
    # Section → its fields. caCertificateValidityPeriod and timeoutForControlPlane matter only while kubeadm runs.
    "": """apiServer apiVersion caCertificateValidityPeriod certificateValidityPeriod certificatesDir clusterName
        controlPlaneEndpoint controllerManager dns encryptionAlgorithm etcd featureGates imageRepository kind
        kubernetesVersion networking proxy scheduler""",
    "apiServer": f"{_COMPONENT} certSANs timeoutForControlPlane",
    "controllerManager": _COMPONENT,
    "scheduler": _COMPONENT,
    "dns": "disabled imageRepository imageTag",
    "proxy": "disabled",
    "networking": "dnsDomain podSubnet serviceSubnet",
    "etcd": "external local",
    "etcd.local": "dataDir extraArgs extraEnvs imageRepository imageTag peerCertSANs serverCertSANs",
    "etcd.external": "caFile certFile endpoints keyFile",
    # Except for PublicKeysECDSA, these change only how kubeadm works, or add flags that are read from the pods.
    "featureGates": """ControlPlaneKubeletLocalMode EtcdLearnerMode NodeLocalCRISocket PublicKeysECDSA
        UpgradeAddonsBeforeControlPlane WaitForAllControlPlaneComponents""",
}
REGISTRIES = ("registry.k8s.io", "k8s.gcr.io")
"""The official registries. A cluster that kubeadm created before 1.25 can still name the second."""
_SECONDS = {"h": 3600, "m": 60, "s": 1}
_YEAR_S = 8760 * 3600


@dataclass(frozen=True)
class LostSetting:
    """A setting that adoption would not keep. The operator accepts that by ignoring the preflight check `check`.

    If `component` is set, the operator can instead decide in cluster.yaml, by listing `key` under `field`.
    """

    check: str
    message: str
    component: str = ""
    field: str = ""
    key: str = ""


def lookup(config: Object, path: str) -> Any:
    """Return the value at a dotted path, or None if there is none."""
    value: Any = config
    for key in filter(None, path.split(".")):
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def blockers(config: Object) -> Iterator[str]:
    """Describe each field with which Kubefort cannot run the cluster, and how to change it."""
    for path, expected, how in (
        ("certificatesDir", PKI, "copy the directory"),
        ("etcd.local.dataDir", ETCD_DATA, "bind-mount the directory"),
        ("etcd.external.certFile", PKI / "apiserver-etcd-client.crt", "copy the file"),
        ("etcd.external.keyFile", PKI / "apiserver-etcd-client.key", "copy the file"),
    ):
        if (actual := lookup(config, path)) and Path(actual) != expected:
            where = "there on each control-plane host, then update kubeadm-config and the static pods"
            yield f"{path} is {actual} (expected {expected}): {how} {where}"


def losses(config: Object) -> Iterator[LostSetting]:
    """Yield each field that Kubefort has no equivalent for, including any that it does not know."""
    for section, fields in _FIELDS.items():
        for key, value in (lookup(config, section) or {}).items():
            if key not in fields.split() and value not in (None, "", [], {}) and value is not False:
                yield LostSetting(CONFIG_CHECK, f"{section}{section and '.'}{key} is not supported")
    for path in ("imageRepository", "dns.imageRepository", "etcd.local.imageRepository"):
        if (repository := lookup(config, path)) and repository.partition("/")[0] not in REGISTRIES:
            message = f"{path} is {repository}, but the components will run the bundle's images"
            yield LostSetting(CONFIG_CHECK, f"{message}; to take them from there, use `kfctl bundle create --registry`")
    period = str(config.get("certificateValidityPeriod") or "8760h")
    if sum(float(n) * _SECONDS[unit] for n, unit in re.findall(r"(\d+(?:\.\d+)?)([hms])", period)) != _YEAR_S:
        message = f"certificateValidityPeriod is {period}, but Kubefort issues certificates for a year and renews them"
        yield LostSetting(CONFIG_CHECK, message)


def key_algorithm(config: Object) -> str:
    """Return the algorithm of the keys that kubeadm generates."""
    if lookup(config, "featureGates.PublicKeysECDSA"):
        return "ECDSA-P256"
    return str(config.get("encryptionAlgorithm") or "RSA-2048")


def etcd_cert_sans(config: Object) -> list[str]:
    """Return the extra names of etcd's server and peer certificates, which get the same names from Kubefort."""
    lists = (lookup(config, f"etcd.local.{key}") or () for key in ("serverCertSANs", "peerCertSANs"))
    return list(dict.fromkeys(name for names in lists for name in names))
