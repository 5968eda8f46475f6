"""Keys that can be replaced while a cluster runs, and everybody who reads something of them.

    accept ─▶ use ─▶ drop       on one host after the other, each step everywhere before the next

At `accept` everybody takes what the old or the new key signed or sealed, at `use` the new one signs and seals, at
`drop` the old one counts no more. A secret that holds several versions begins with the one in use.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

Key = Literal["kubernetes", "etcd", "front-proxy", "service-account", "encryption"]
KeyStep = Literal["", "accept", "use", "drop"]
ReloadMethod = Literal["itself", "restart", "rewritten", "coordinator", "restarted pod", "operator"]

STEPS: tuple[KeyStep, ...] = ("", "accept", "use", "drop")

SIGNING = "pki/ca-signing.crt"
"""The authority in use alone, while there are two: the controller manager signs with no bundle (kubeadm#1350)."""

SECRETS: dict[Key, tuple[str, ...]] = {
    "kubernetes": ("pki/ca.crt", "pki/ca.key", SIGNING),
    "etcd": ("pki/etcd/ca.crt", "pki/etcd/ca.key"),
    "front-proxy": ("pki/front-proxy-ca.crt", "pki/front-proxy-ca.key"),
    "service-account": ("pki/sa.pub", "pki/sa.key"),
    "encryption": ("encryption-config",),
}


@dataclass(frozen=True)
class Reader:
    """Somebody who reads a secret, for what, and how he learns of another one.

    itself          it looks at the file again and again
    restart         it is restarted on its host
    rewritten       the agent writes it anew
    coordinator     the coordinator writes it anew, or waits until Kubernetes has
    restarted pod   Kubernetes replaces the pod
    operator        whoever has it must do something
    """

    name: str
    secret: str
    use: str
    reload_method: ReloadMethod


READERS: tuple[Reader, ...] = (
    Reader("kube-apiserver", "pki/ca.crt", "clients' certificates", "itself"),
    Reader("kube-apiserver", "pki/front-proxy-ca.crt", "requests through a proxy", "itself"),
    Reader("kube-apiserver", "pki/etcd/ca.crt", "etcd's certificate", "restart"),
    Reader("kube-apiserver", "pki/sa.pub", "pods' tokens", "restart"),
    Reader("kube-apiserver", "pki/sa.key", "pods' tokens", "restart"),
    Reader("kube-apiserver", "encryption-config", "Secrets in etcd", "restart"),
    Reader("etcd", "pki/etcd/ca.crt", "clients and the other members", "restart"),
    Reader("kube-controller-manager", "pki/ca.crt", "its kubeconfig, kube-root-ca.crt, signing", "restart"),
    Reader("kube-controller-manager", "pki/sa.key", "tokens in Secrets", "restart"),
    Reader("kube-scheduler", "pki/ca.crt", "its kubeconfig", "restart"),
    Reader("kube-proxy", "pki/ca.crt", "its kubeconfig, where it is no pod", "restart"),
    Reader("kubelet", "pki/ca.crt", "its kubeconfig, the API server's certificate", "restart"),
    Reader("haproxy", "pki/ca.crt", "health checks of API servers", "restart"),
    Reader("kubefort-vip", "pki/ca.crt", "health checks of the API server", "rewritten"),
    Reader("/etc/kubernetes/*.conf", "pki/ca.crt", "the API server's certificate", "rewritten"),
    Reader("ConfigMap cluster-info", "pki/ca.crt", "hosts that join with kubeadm", "coordinator"),
    Reader("ConfigMap kube-root-ca.crt", "pki/ca.crt", "the API server's certificate, for pods", "coordinator"),
    Reader("ConfigMap extension-apiserver-authentication", "pki/ca.crt", "clients of extensions", "coordinator"),
    Reader("ConfigMap extension-apiserver-authentication", "pki/front-proxy-ca.crt", "the same", "coordinator"),
    Reader("pods that use the API", "pki/ca.crt", "the API server's certificate", "restarted pod"),
    Reader("kubeconfigs that you gave away", "pki/ca.crt", "the API server's certificate", "operator"),
)


def restarted_for(keys: Iterable[Key]) -> tuple[str, ...]:
    """The components that learn of other versions of these keys by a restart only."""
    secrets = {secret for key in keys for secret in SECRETS[key]}
    return tuple(
        dict.fromkeys(each.name for each in READERS if each.reload_method == "restart" and each.secret in secrets)
    )
