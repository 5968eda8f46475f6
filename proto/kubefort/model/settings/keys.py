"""Keys that can be rotated in a running cluster, and the consumers of each key.

    accept ─▶ use ─▶ drop       host by host; each step completes on all hosts before the next starts

After `accept`, consumers trust both the old and the new key. After `use`, the new key signs and encrypts. After `drop`,
the old key is no longer trusted. A secret that holds several versions lists the active one first.
Earlier encryption keys are never dropped for reading, because a restored etcd snapshot needs them.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

Key = Literal["kubernetes", "etcd", "front-proxy", "service-account", "encryption"]
KeyStep = Literal["", "accept", "use", "drop"]
ReloadMethod = Literal["itself", "restart", "rewritten", "coordinator", "restarted pod", "operator"]

STEPS: tuple[KeyStep, ...] = ("", "accept", "use", "drop")

SIGNING = "pki/ca-signing.crt"
"""Only the active CA, during a rotation: the controller manager cannot sign with a CA bundle (kubeadm#1350)."""

SECRETS: dict[Key, tuple[str, ...]] = {
    "kubernetes": ("pki/ca.crt", "pki/ca.key", SIGNING),
    "etcd": ("pki/etcd/ca.crt", "pki/etcd/ca.key"),
    "front-proxy": ("pki/front-proxy-ca.crt", "pki/front-proxy-ca.key"),
    "service-account": ("pki/sa.pub", "pki/sa.key"),
    "encryption": ("encryption-config",),
}


@dataclass(frozen=True)
class Reader:
    """A consumer of a secret, what it uses the secret for, and how it loads a new version.

    The reload methods are:
        itself: The consumer watches the file.
        restart: The agent restarts the consumer.
        rewritten: The agent rewrites the consumer's file.
        coordinator: The coordinator updates the object, or waits until Kubernetes has updated it.
        restarted pod: Kubernetes replaces the pod.
        operator: The operator must distribute the new version.
    """

    name: str
    secret: str
    use: str
    reload_method: ReloadMethod


READERS: tuple[Reader, ...] = (
    Reader("kube-apiserver", "pki/ca.crt", "verifying client certificates", "itself"),
    Reader("kube-apiserver", "pki/ca.crt", "verifying kubelets", "restart"),
    Reader("kube-apiserver", "pki/front-proxy-ca.crt", "verifying proxied requests", "itself"),
    Reader("kube-apiserver", "pki/etcd/ca.crt", "verifying etcd", "restart"),
    Reader("kube-apiserver", "pki/sa.pub", "verifying service account tokens", "restart"),
    Reader("kube-apiserver", "pki/sa.key", "signing service account tokens", "restart"),
    Reader("kube-apiserver", "encryption-config", "encrypting Secrets in etcd", "restart"),
    Reader("etcd", "pki/etcd/ca.crt", "verifying clients and peers", "restart"),
    Reader("kube-controller-manager", "pki/ca.crt", "its kubeconfig, kube-root-ca.crt, signing CSRs", "restart"),
    Reader("kube-controller-manager", "pki/sa.key", "signing token Secrets", "restart"),
    Reader("kube-scheduler", "pki/ca.crt", "its kubeconfig", "restart"),
    Reader("kube-proxy", "pki/ca.crt", "its kubeconfig, if it does not run as a pod", "restart"),
    Reader("kubelet", "pki/ca.crt", "its kubeconfig, verifying the API server", "restart"),
    Reader("haproxy", "pki/ca.crt", "API server health checks", "restart"),
    Reader("kubefort-vip", "pki/ca.crt", "API server health checks", "rewritten"),
    Reader("/etc/kubernetes/*.conf", "pki/ca.crt", "verifying the API server", "rewritten"),
    Reader("ConfigMap cluster-info", "pki/ca.crt", "discovery by kubeadm join", "coordinator"),
    Reader("ConfigMap kube-root-ca.crt", "pki/ca.crt", "verifying the API server from pods", "coordinator"),
    Reader("ConfigMap extension-apiserver-authentication", "pki/ca.crt", "verifying clients", "coordinator"),
    Reader(
        "ConfigMap extension-apiserver-authentication", "pki/front-proxy-ca.crt", "verifying proxies", "coordinator"
    ),
    Reader("pods that use the API", "pki/ca.crt", "verifying the API server", "restarted pod"),
    Reader("kubeconfigs that you distributed", "pki/ca.crt", "verifying the API server", "operator"),
)


def restarted_for(keys: Iterable[Key]) -> tuple[str, ...]:
    """Return the components that must restart to load new versions of `keys`."""
    secrets = {secret for key in keys for secret in SECRETS[key]}
    names = [reader.name for reader in READERS if reader.reload_method == "restart" and reader.secret in secrets]
    return tuple(dict.fromkeys(names))
