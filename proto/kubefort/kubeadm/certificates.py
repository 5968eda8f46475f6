"""The certificates of a host, as kubeadm issues them (cmd/kubeadm/app/phases/certs/certlist.go, pki_helpers.go).

The agent creates keys and CSRs from this table. The coordinator signs according to its own copy of the table.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from kubefort.kubeadm.addresses import LOOPBACK, canonical, endpoint, parse_address, service_address, split_endpoint
from kubefort.kubeadm.kubelet import gets_serving_certificate
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import CONTROL_PLANE, CAName, Cluster
from kubefort.model.versions import CLUSTER_ADMINS, parse, rules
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


class _AlternativeNames(NamedTuple):
    """The subject alternative names (SANs) of a certificate, by type."""

    dns_names: tuple[str, ...]
    ip_addresses: tuple[str, ...]


def certificates(cluster: Cluster, node: Node, peers: tuple[Node, ...] = ()) -> tuple[Certificate, ...]:
    """Return all certificates that the host `node` is entitled to."""
    entitled: list[Certificate] = []
    if node.role == CONTROL_PLANE:
        entitled += _api_server_certificates(cluster, node, peers)
        if not cluster.external_etcd:
            entitled += _etcd_member_certificates(cluster, node)
        entitled.append(_api_server_etcd_client())
        entitled += _kubeconfig_certificates()

    runs_proxy_itself = cluster.component(PROXY).run_mode != "static-pod" and proxy_mode(cluster) != "none"
    if runs_proxy_itself:
        entitled.append(_proxy_client())
    if gets_serving_certificate(cluster):
        entitled.append(_kubelet_serving(cluster, node, peers))
    entitled.append(_kubelet_client(node))
    return tuple(entitled)


def certificate(name: str, cluster: Cluster, node: Node, peers: tuple[Node, ...] = ()) -> Certificate | None:
    """Return the named certificate, or None if the host is not entitled to it."""
    for candidate in certificates(cluster, node, peers):
        if candidate.name == name:
            return candidate
    return None


def _kubelet_client(node: Node) -> Certificate:
    return Certificate(
        "kubelet",
        ca="kubernetes",
        common_name=f"system:node:{node.name}",
        organizations=("system:nodes",),
        path=KUBELET_PEM,
        kubeconfig=KUBERNETES / "kubelet.conf",
    )


def _kubelet_serving(cluster: Cluster, node: Node, peers: tuple[Node, ...]) -> Certificate:
    """Return the kubelet's serving certificate, which is for the host's name and address.

    A host chooses both itself. So a worker's certificate omits one with which it could pose as the API or a Service.
    """

    def may_use(name: str) -> bool:
        return node.role == CONTROL_PLANE or not _is_reserved(cluster, peers, canonical(name))

    dns_names: tuple[str, ...] = ()
    ip_addresses: tuple[str, ...] = ()
    # The host name counts only as a DNS name, because it can read as the address of another host.
    if may_use(node.name):
        dns_names = _split_by_type([node.name]).dns_names
    if may_use(node.address):
        ip_addresses = _split_by_type([node.address]).ip_addresses
    return Certificate(
        KUBELET_SERVING,
        ca="kubernetes",
        common_name=f"system:node:{node.name}",
        organizations=("system:nodes",),
        usages=("server",),
        dns_names=dns_names,
        ip_addresses=ip_addresses,
        path=KUBELET_SERVING_CRT,
    )


def _is_reserved(cluster: Cluster, peers: tuple[Node, ...], name: str) -> bool:
    """Return whether clients that trust the cluster CA may expect the API server or a Service at a name or address."""
    api_names = _api_names(cluster, peers)
    address = parse_address(name)
    if address is None:
        is_service = name.endswith((".svc", f".svc.{cluster.domain}"))
        wildcard = f"*.{name.partition('.')[2]}"
        return is_service or name in api_names or wildcard in api_names
    is_service = any(address in ipaddress.ip_network(subnet) for subnet in cluster.service_subnets)
    return is_service or address.is_loopback or address.is_unspecified or name in api_names


def _api_names(cluster: Cluster, peers: tuple[Node, ...]) -> set[str]:
    """Return the canonical names and addresses at which clients may reach an API server."""
    endpoint_host, _ = split_endpoint(cluster.endpoint)
    names = ["kubernetes", "kubernetes.default", "localhost", endpoint_host, *cluster.cert_sans]
    names += [peer.address for peer in peers if peer.role == CONTROL_PLANE]
    if cluster.vip:
        names.append(cluster.vip.address.partition("/")[0])
    return {canonical(name) for name in names}


def _api_server_sans(cluster: Cluster, node: Node, peers: tuple[Node, ...]) -> _AlternativeNames:
    kubernetes_service = service_address(cluster, 1)
    endpoint_host, _ = split_endpoint(endpoint(cluster, node, peers))
    names = [
        node.name,
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        f"kubernetes.default.svc.{cluster.domain}",
        kubernetes_service,
        node.address,
        endpoint_host,
    ]
    if cluster.vip:
        names.append(cluster.vip.address.partition("/")[0])
    if cluster.load_balancer == "local":
        names.append(LOOPBACK)
    names += cluster.cert_sans
    return _split_by_type(names)


def _api_server_certificates(cluster: Cluster, node: Node, peers: tuple[Node, ...]) -> Iterator[Certificate]:
    kubelet_client_organization = rules(parse(cluster.kubernetes_version)).apiserver_kubelet_client_organization
    sans = _api_server_sans(cluster, node, peers)
    yield Certificate(
        "apiserver",
        ca="kubernetes",
        common_name="kube-apiserver",
        usages=("server",),
        dns_names=sans.dns_names,
        ip_addresses=sans.ip_addresses,
        path=PKI / "apiserver.crt",
    )
    yield Certificate(
        "apiserver-kubelet-client",
        ca="kubernetes",
        common_name="kube-apiserver-kubelet-client",
        organizations=(kubelet_client_organization,) if kubelet_client_organization else (),
        path=PKI / "apiserver-kubelet-client.crt",
    )
    yield Certificate(
        "front-proxy-client", ca="front-proxy", common_name="front-proxy-client", path=PKI / "front-proxy-client.crt"
    )


def _etcd_member_certificates(cluster: Cluster, node: Node) -> Iterator[Certificate]:
    server_names = (node.name, "localhost", node.address, "127.0.0.1", "::1", *cluster.etcd_cert_sans)
    # A member checks the address that it dials, and the source of a connection. Either may be a former address.
    peer_names = (*server_names, *node.previous_addresses)
    for name, names in (("etcd/server", server_names), ("etcd/peer", peer_names)):
        sans = _split_by_type(names)
        yield Certificate(
            name,
            ca="etcd",
            common_name=node.name,
            usages=("server", "client"),
            dns_names=sans.dns_names,
            ip_addresses=sans.ip_addresses,
            path=PKI / f"{name}.crt",
        )
    yield Certificate(
        "etcd/healthcheck-client", ca="etcd", common_name="kube-etcd-healthcheck-client", path=ETCD_CLIENT
    )


def _api_server_etcd_client() -> Certificate:
    name = "apiserver-etcd-client"
    return Certificate(name, ca="etcd", common_name="kube-apiserver-etcd-client", path=PKI / f"{name}.crt")


def _kubeconfig_certificates() -> Iterator[Certificate]:
    yield _in_kubeconfig("admin.conf", "kubernetes-admin", organizations=(CLUSTER_ADMINS,))
    yield _in_kubeconfig("super-admin.conf", "kubernetes-super-admin", organizations=("system:masters",))
    yield _in_kubeconfig("controller-manager.conf", "system:kube-controller-manager")
    yield _in_kubeconfig("scheduler.conf", "system:kube-scheduler")


def _proxy_client() -> Certificate:
    """Return the certificate of a host-run kube-proxy. Kubernetes binds this user to system:node-proxier."""
    return _in_kubeconfig(f"{PROXY}.conf", "system:kube-proxy")


def _in_kubeconfig(file_name: str, user: str, organizations: tuple[str, ...] = ()) -> Certificate:
    return Certificate(
        file_name, ca="kubernetes", common_name=user, organizations=organizations, kubeconfig=KUBERNETES / file_name
    )


def _split_by_type(names: Iterable[str]) -> _AlternativeNames:
    """Split `names` into DNS names and IP addresses, in order and without duplicates."""
    dns_names: list[str] = []
    ip_addresses: list[str] = []
    for name in names:
        address = parse_address(name)
        if address is None:
            dns_names.append(name)
        else:
            ip_addresses.append(str(address))
    return _AlternativeNames(tuple(dict.fromkeys(dns_names)), tuple(dict.fromkeys(ip_addresses)))
