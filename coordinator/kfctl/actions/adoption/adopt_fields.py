"""What adoption does with each field of kubeadm's ClusterConfiguration (v1beta3 and v1beta4). Does no I/O."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.model.document import Object
from kubefort.system.paths import ETCD_DATA, PKI

CONFIG_CHECK = "KubeadmConfig"
_COMPONENT_FIELDS = "extraArgs extraEnvs extraVolumes"
_KNOWN_FIELDS = {
    # Section ("" is the top level) → its fields, separated by white space.
    # caCertificateValidityPeriod and timeoutForControlPlane matter only while kubeadm runs.
    "": """apiServer apiVersion caCertificateValidityPeriod certificateValidityPeriod certificatesDir clusterName
        controlPlaneEndpoint controllerManager dns encryptionAlgorithm etcd featureGates imageRepository kind
        kubernetesVersion networking proxy scheduler""",
    "apiServer": f"{_COMPONENT_FIELDS} certSANs timeoutForControlPlane",
    "controllerManager": _COMPONENT_FIELDS,
    "scheduler": _COMPONENT_FIELDS,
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
_SECONDS_PER_UNIT = {"h": 3600, "m": 60, "s": 1}
_YEAR_S = 8760 * 3600


@dataclass(frozen=True)
class LostSetting:
    """A setting that adoption would not keep. The operator accepts that by ignoring the preflight check `check`.

    If `component` is set, the operator can instead decide in cluster.yaml, by listing `key` under `field`.
    """

    check: str
    message: str
    component: str | None = None
    field: str | None = None
    key: str | None = None


def lookup(config: Object, path: str) -> Any:
    """Return the value at a dotted path, or None if there is none. The empty path is `config` itself."""
    if not path:
        return config
    value: Any = config
    for key in path.split("."):
        if not isinstance(value, Mapping):
            return None
        value = value.get(key)
    return value


def blockers(config: Object) -> Iterator[str]:
    """Describe each field with which Kubefort cannot run the cluster, and how to change it."""
    for path, expected, action in (
        ("certificatesDir", PKI, "copy the directory"),
        ("etcd.local.dataDir", ETCD_DATA, "bind-mount the directory"),
        ("etcd.external.certFile", PKI / "apiserver-etcd-client.crt", "copy the file"),
        ("etcd.external.keyFile", PKI / "apiserver-etcd-client.key", "copy the file"),
    ):
        actual = lookup(config, path)
        if actual and Path(actual) != expected:
            where = "there on each control-plane host, then update kubeadm-config and the static pods"
            yield f"{path} is {actual} (expected {expected}): {action} {where}"


def losses(config: Object) -> Iterator[LostSetting]:
    """Yield each field that Kubefort has no equivalent for, including any that it does not know."""
    for section, known_fields in _KNOWN_FIELDS.items():
        for key, value in (lookup(config, section) or {}).items():
            is_unset = value is False or value in (None, "", [], {})  # 0 is a value, although it equals False
            if key not in known_fields.split() and not is_unset:
                path = f"{section}.{key}" if section else key
                yield LostSetting(CONFIG_CHECK, f"{path} is not supported")
    for path in ("imageRepository", "dns.imageRepository", "etcd.local.imageRepository"):
        repository = lookup(config, path)
        if repository and repository.partition("/")[0] not in REGISTRIES:
            message = f"{path} is {repository}, but the components will run the bundle's images"
            yield LostSetting(CONFIG_CHECK, f"{message}; to take them from there, use `kfctl bundle create --registry`")
    period = str(config.get("certificateValidityPeriod") or "8760h")
    if _duration_in_seconds(period) != _YEAR_S:
        message = f"certificateValidityPeriod is {period}, but Kubefort issues certificates for a year and renews them"
        yield LostSetting(CONFIG_CHECK, message)


def _duration_in_seconds(duration: str) -> float:
    """Convert a duration in Go's syntax, such as 8760h0m0s."""
    parts = re.findall(r"(\d+(?:\.\d+)?)([hms])", duration)
    return sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts)


def key_algorithm(config: Object) -> str:
    """Return the algorithm of the keys that kubeadm generates."""
    if lookup(config, "featureGates.PublicKeysECDSA"):
        return "ECDSA-P256"
    return str(config.get("encryptionAlgorithm") or "RSA-2048")


def etcd_cert_sans(config: Object) -> list[str]:
    """Return the extra names of etcd's server and peer certificates, which get the same names from Kubefort."""
    server_names = lookup(config, "etcd.local.serverCertSANs") or ()
    peer_names = lookup(config, "etcd.local.peerCertSANs") or ()
    return list(dict.fromkeys((*server_names, *peer_names)))
