"""The certificates of a host, as kubeadm issues them (cmd/kubeadm/app/phases/certs/certlist.go, pki_helpers.go).

The agent creates keys and CSRs from this table. The coordinator signs according to its own copy of the table.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from kubefort.kubeadm.addresses import LOOPBACK, canonical, endpoint, parse_address, service_address, split_endpoint
from kubefort.kubeadm.kubelet import gets_serving_certificate
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import CONTROL_PLANE, CAName, Cluster
from kubefort.model.versions import CLUSTER_ADMINS, VersionRules, parse, rules
from kubefort.system.paths import KUBELET, KUBERNETES, PKI

CertificateAuthority = CAName
Usage = Literal["server", "client"]

CA_FILES: dict[CertificateAuthority, Path] = {
    "kubernetes": PKI / "ca.crt",
    "etcd": PKI / "etcd/ca.crt",
    "front-proxy": PKI / "front-proxy-ca.crt",
}
CA_COMMON_NAMES: dict[CertificateAuthority, str] = {
    "kubernetes": "kubernetes",
    "etcd": "etcd-ca",
    "front-proxy": "front-proxy-ca",
}

CA_NAMES = tuple(str(path.relative_to(PKI).with_suffix("")) for path in CA_FILES.values())
"""The certificate names of the CAs, derived from their file paths."""

SERVED_AT = {"apiserver": 6443, "etcd/server": 2379, "etcd/peer": 2380}
"""The control plane's serving certificates → the port on the host's address."""
ETCD_CLIENT = PKI / "etcd/healthcheck-client.crt"
"""A client certificate for etcd, which rejects connections without one."""

KUBELET_PEM = KUBELET / "pki/kubelet-client-current.pem"
KUBELET_SERVING = "kubelet-serving"
KUBELET_SERVING_CRT = KUBELET / f"pki/{KUBELET_SERVING}.crt"


@dataclass(frozen=True)
class Certificate:
    """The subject, SANs and location of a certificate.

    Attributes:
        path: The .crt file (the .key is next to it), or kubelet's combined PEM. None if embedded in a kubeconfig.
        kubeconfig: The kubeconfig that uses the certificate.
        issued_after: A certificate issued before this Unix time is renewed.
    """

    name: str
    ca: CertificateAuthority
    common_name: str
    organizations: tuple[str, ...] = ()
    usages: tuple[Usage, ...] = ("client",)
    dns_names: tuple[str, ...] = ()
    ip_addresses: tuple[str, ...] = ()
    path: Path | None = None
    kubeconfig: Path | None = None
    issued_after: float = 0.0


def certificates(cluster: Cluster, node: Node, peers: tuple[Node, ...] = ()) -> tuple[Certificate, ...]:
    """Return all certificates that the host `node` is entitled to."""
    kubelet = Certificate(
        "kubelet",
        "kubernetes",
        f"system:node:{node.name}",
        ("system:nodes",),
        path=KUBELET_PEM,
        kubeconfig=KUBERNETES / "kubelet.conf",
    )
    others = [_proxy()] if cluster.component(PROXY).run_mode != "static-pod" and proxy_mode(cluster) != "none" else []
    others += [_kubelet_serving(cluster, node, peers)] if gets_serving_certificate(cluster) else []
    if node.role != CONTROL_PLANE:
        return (*others, kubelet)
    table = rules(parse(cluster.kubernetes_version))
    etcd = (c for c in _etcd(cluster, node) if not (cluster.external_etcd and c.name.startswith("etcd/")))
    return (*_api(cluster, node, peers, table), *etcd, *_kubeconfigs(), *others, kubelet)


def certificate(name: str, cluster: Cluster, node: Node, peers: tuple[Node, ...] = ()) -> Certificate | None:
    """Return the named certificate, or None if the host is not entitled to it."""
    return next((c for c in certificates(cluster, node, peers) if c.name == name), None)


def _kubelet_serving(cluster: Cluster, node: Node, peers: tuple[Node, ...]) -> Certificate:
    """Return the kubelet's serving certificate, for the name and address that no other host can enrol with.

    A host chooses both itself, so a worker does not get those with which it could pose as the API or as a Service.
    """
    names = (node.name, node.address)
    own = [name for name in names if node.role == CONTROL_PLANE or not _is_taken(cluster, peers, canonical(name))]
    # Separately, because a host name can read as the address of another host.
    dns = _split({node.name} & set(own))[0]
    addresses = _split({node.address} & set(own))[1]
    subject = f"system:node:{node.name}"
    groups = ("system:nodes",)
    return Certificate(KUBELET_SERVING, "kubernetes", subject, groups, ("server",), dns, addresses, KUBELET_SERVING_CRT)


def _is_taken(cluster: Cluster, peers: tuple[Node, ...], name: str) -> bool:
    """Return whether clients that trust the cluster CA may expect the API server or a Service at a name or address."""
    public = (split_endpoint(cluster.endpoint)[0], cluster.vip.address.partition("/")[0] if cluster.vip else "")
    planes = (peer.address for peer in peers if peer.role == CONTROL_PLANE)
    taken = {*map(canonical, (*public, *planes, *cluster.cert_sans)), "kubernetes", "kubernetes.default", "localhost"}
    address = parse_address(name)
    if address is None:
        service = name.endswith((".svc", f".svc.{cluster.domain}"))
        return service or name in taken or f"*.{name.partition('.')[2]}" in taken
    service = any(address in ipaddress.ip_network(subnet) for subnet in cluster.service_subnets)
    return service or address.is_loopback or address.is_unspecified or name in taken


def _api(cluster: Cluster, node: Node, peers: tuple[Node, ...], table: VersionRules) -> Iterable[Certificate]:
    names = (
        node.name,
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        f"kubernetes.default.svc.{cluster.domain}",
        service_address(cluster, 1),
        node.address,
        split_endpoint(endpoint(cluster, node, peers))[0],
        *((cluster.vip.address.partition("/")[0],) if cluster.vip else ()),
        *((LOOPBACK,) if cluster.load_balancer == "local" else ()),
        *cluster.cert_sans,
    )
    dns, addresses = _split(names)
    yield Certificate(
        "apiserver", "kubernetes", "kube-apiserver", (), ("server",), dns, addresses, PKI / "apiserver.crt"
    )
    yield Certificate(
        "apiserver-kubelet-client",
        "kubernetes",
        "kube-apiserver-kubelet-client",
        _organization(table.apiserver_kubelet_client_organization),
        path=PKI / "apiserver-kubelet-client.crt",
    )
    yield Certificate("front-proxy-client", "front-proxy", "front-proxy-client", path=PKI / "front-proxy-client.crt")


def _etcd(cluster: Cluster, node: Node) -> Iterable[Certificate]:
    names = (node.name, "localhost", node.address, "127.0.0.1", "::1", *cluster.etcd_cert_sans)
    # A member checks the address that it dials, and the source of a connection. Either may be a former address.
    for role, former in (("server", ()), ("peer", node.previous_addresses)):
        dns, addresses = _split((*names, *former))
        yield Certificate(
            f"etcd/{role}", "etcd", node.name, (), ("server", "client"), dns, addresses, PKI / f"etcd/{role}.crt"
        )
    yield Certificate(
        "etcd/healthcheck-client", "etcd", "kube-etcd-healthcheck-client", path=PKI / "etcd/healthcheck-client.crt"
    )
    yield Certificate(
        "apiserver-etcd-client", "etcd", "kube-apiserver-etcd-client", path=PKI / "apiserver-etcd-client.crt"
    )


def _kubeconfigs() -> Iterable[Certificate]:
    subjects = (
        ("admin.conf", "kubernetes-admin", CLUSTER_ADMINS),
        ("super-admin.conf", "kubernetes-super-admin", "system:masters"),
        ("controller-manager.conf", "system:kube-controller-manager", ""),
        ("scheduler.conf", "system:kube-scheduler", ""),
    )
    for name, common_name, organization in subjects:
        yield Certificate(name, "kubernetes", common_name, _organization(organization), kubeconfig=KUBERNETES / name)


def _proxy() -> Certificate:
    """Return the certificate of a host-run kube-proxy. Kubernetes binds this user to system:node-proxier."""
    name = f"{PROXY}.conf"
    return Certificate(name, "kubernetes", "system:kube-proxy", kubeconfig=KUBERNETES / name)


def _organization(name: str) -> tuple[str, ...]:
    return (name,) if name else ()


def _split(names: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split `names` into DNS names and IP addresses, in order and without duplicates."""
    dns: dict[str, None] = {}
    addresses: dict[str, None] = {}
    for name in names:
        try:
            addresses[str(ipaddress.ip_address(name))] = None
        except ValueError:
            dns[name] = None
    return tuple(dns), tuple(addresses)
