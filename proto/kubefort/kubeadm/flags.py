"""The flags that kubeadm gives the control-plane components, and how an operator's flags combine with them.

The sources are cmd/kubeadm/app/phases/controlplane/manifests.go and cmd/kubeadm/app/phases/etcd/local.go. The agent
adds the flags that depend on the version or on the state of the host.
"""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace

from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.kubeadm.names import PORTS
from kubefort.model.settings.cluster import Cluster, ComponentSettings, FlagValue, flag_values
from kubefort.model.text import is_number
from kubefort.system.paths import ETCD_DATA, KUBERNETES, PKI

CLIENT_PORT, PEER_PORT, METRICS_PORT = PORTS["etcd"]
KUBECONFIGS = {
    "kube-controller-manager": f"{KUBERNETES}/controller-manager.conf",
    "kube-scheduler": f"{KUBERNETES}/scheduler.conf",
}
ANY_ADDRESS = ("0.0.0.0", "::")  # noqa: S104
LOOPBACKS = ("127.0.0.1", "::1", "localhost")
HOST_ADDRESS = "${KUBEFORT_HOST_ADDRESS}"
"""Stands for each host's own address in the flags of a control-plane component."""
LISTEN_FLAGS = ("bind-address", "listen-client-urls", "listen-metrics-urls", "listen-peer-urls")

API_SERVER_SHUTDOWN = {
    "shutdown-delay-duration": "3s",
    "shutdown-send-retry-after": "true",
    "shutdown-watch-termination-grace-period": "5s",
}
"""Not set by kubeadm. The API server fails readiness, then refuses connections, then exits, so clients can move."""

EXCLUSIVE: Mapping[str, tuple[tuple[str, str], ...]] = {
    # component → pairs of flag patterns. The component exits if it is given both flags of a pair.
    "kube-apiserver": (
        ("authorization-config", "authorization-mode"),
        ("authorization-config", "authorization-webhook-*"),
        ("authentication-config", "oidc-*"),
        ("service-account-signing-endpoint", "service-account-signing-key-file"),
        ("service-account-signing-endpoint", "service-account-key-file"),
    ),
    "kube-controller-manager": (
        ("cluster-signing-*-*-file", "cluster-signing-cert-file"),
        ("cluster-signing-*-*-file", "cluster-signing-key-file"),
    ),
    "etcd": (
        ("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
        ("experimental-initial-corrupt-check", "feature-gates=*InitialCorruptCheck*"),
    ),
}


class HealthEndpoint(NamedTuple):
    """The address at which a component answers health checks. `host` may be "" or one of ANY_ADDRESS for all."""

    host: str
    port: int

    def local(self, address: str) -> str:
        """Return the address at which the node with this address reaches the listener itself."""
        return loopback(address) if self.host in ("", *ANY_ADDRESS) else self.host


def loopback(address: str) -> str:
    """Return the loopback address in the IP family of `address`."""
    return "::1" if ":" in address else "127.0.0.1"


def on_host(settings: ComponentSettings, address: str) -> ComponentSettings:
    """Return the settings with `address` in place of HOST_ADDRESS. In a URL, an IPv6 address gets brackets."""
    in_url = f"//[{address}]" if ":" in address else f"//{address}"

    def resolved(value: FlagValue) -> FlagValue:
        texts = [
            each.replace(f"//{HOST_ADDRESS}", in_url).replace(HOST_ADDRESS, address) for each in flag_values(value)
        ]
        return texts[0] if isinstance(value, str) else value and tuple(texts)

    return replace(settings, extra_args={flag: resolved(value) for flag, value in settings.extra_args.items()})


def fixed_addresses(cluster: Cluster) -> list[tuple[str, str, str]]:
    """Return (component, flag, address) for each address that a flag listens on, and that not every host has."""
    found = []
    for name in PORTS:
        settings = on_host(cluster.component(name), LOOPBACKS[0])
        for flag in LISTEN_FLAGS:
            value = settings.flag(flag)
            urls = (*listeners(value, "http"), *listeners(value, "https"))
            hosts = [value] if flag == "bind-address" else [url.host for url in urls]
            found += [(name, flag, host) for host in hosts if host not in ("", *ANY_ADDRESS, *LOOPBACKS)]
    return found


def default_flags(component: str, cluster: Cluster, name: str, address: str) -> dict[str, str]:
    """Return kubeadm's flags for a control-plane component on the node with this name and address."""
    if component == "etcd":
        return _etcd(name, address)
    if component == "kube-apiserver":
        return _api_server(cluster, address)
    kubeconfig = KUBECONFIGS[component]
    flags = {
        "authentication-kubeconfig": kubeconfig,
        "authorization-kubeconfig": kubeconfig,
        "bind-address": "127.0.0.1",
        "kubeconfig": kubeconfig,
        "leader-elect": "true",
    }
    return flags | _controller_manager(cluster) if component == "kube-controller-manager" else flags


def combine(component: str, defaults: Mapping[str, str], extra: Mapping[str, FlagValue]) -> dict[str, FlagValue]:
    """Return the defaults with the operator's flags. A default is left out if one of those flags excludes it."""
    excluded = {flag for pair in conflicts(component, extra, defaults) for flag in pair}
    flags: dict[str, FlagValue] = {name: value for name, value in defaults.items() if name not in excluded}
    if flags.get("enable-admission-plugins") in items(extra.get("disable-admission-plugins")):
        del flags["enable-admission-plugins"]
    return {name: value for name, value in {**flags, **extra}.items() if flag_values(value)}


def conflicts(component: str, one: Mapping[str, FlagValue], other: Mapping[str, FlagValue]) -> list[tuple[str, str]]:
    """Return each pair of a flag in `one` and a flag in `other` that exclude each other."""
    pairs = EXCLUSIVE.get(component, ())
    return [
        (first, second)
        for left, right in (*pairs, *(pair[::-1] for pair in pairs))
        for first in _matching(one, left)
        for second in _matching(other, right)
    ]


def _matching(flags: Mapping[str, FlagValue], pattern: str) -> list[str]:
    names, _, values = pattern.partition("=")
    return [
        name
        for name, value in flags.items()
        if fnmatchcase(name, names) and any(fnmatchcase(each, values or "?*") for each in flag_values(value))
    ]


def items(value: FlagValue) -> list[str]:
    """Return the items of a flag that takes a comma-separated list."""
    return [item.strip() for each in flag_values(value) for item in each.split(",") if item.strip()]


def listeners(urls: FlagValue, scheme: str) -> list[HealthEndpoint]:
    """Return the addresses of the well-formed URLs with this scheme in one of etcd's listen flags."""
    found = []
    for url in items(urls):
        try:
            parts = urlsplit(url)
            if parts.scheme == scheme and parts.hostname and parts.port:
                found.append(HealthEndpoint(parts.hostname, parts.port))
        except ValueError:
            continue
    return found


def local_metrics(urls: FlagValue) -> HealthEndpoint | None:
    """Return the first of etcd's metrics URLs that a host can check without credentials, preferably on loopback."""
    return min(listeners(urls, "http"), key=lambda each: each.host not in (*ANY_ADDRESS, *LOOPBACKS), default=None)


def local_etcd(cluster: Cluster, address: str) -> tuple[str, int]:
    """Return the address at which the API server reaches its host's etcd member: on loopback, if etcd listens there."""
    urls = on_host(cluster.component("etcd"), address).flag("listen-client-urls")
    hosts = {listener.host for listener in listeners(urls, "https") if listener.port == CLIENT_PORT}
    local = loopback(address) if not hosts or hosts & {*ANY_ADDRESS, loopback(address), "localhost"} else address
    return local, CLIENT_PORT


def health_listener(component: str, cluster: Cluster, address: str) -> HealthEndpoint:
    """Return the address for health checks of a control-plane component, following the operator's flags."""
    settings = on_host(cluster.component(component), address)
    if component == "etcd":
        last = settings.flag("listen-metrics-urls")
        return local_metrics(last) or HealthEndpoint(loopback(address), METRICS_PORT)
    if component == "kube-apiserver":
        return HealthEndpoint(address, API_PORT)
    port = settings.flag("secure-port")
    host = settings.flag("bind-address") or "127.0.0.1"
    return HealthEndpoint("" if host in ANY_ADDRESS else host, int(port) if is_number(port) else PORTS[component][0])


def ports(component: str, cluster: Cluster) -> tuple[int, ...]:
    """Return the ports of a control-plane component, following the operator's flags."""
    health = health_listener(component, cluster, LOOPBACKS[0]).port
    return (CLIENT_PORT, PEER_PORT, health) if component == "etcd" else (health,)


def _etcd(name: str, address: str) -> dict[str, str]:
    pki = PKI / "etcd"
    local = loopback(address)
    client_url, peer_url = (f"https://{host_port(address, port)}" for port in (CLIENT_PORT, PEER_PORT))
    return {
        "advertise-client-urls": client_url,
        "cert-file": f"{pki}/server.crt",
        "client-cert-auth": "true",
        "data-dir": str(ETCD_DATA),
        "initial-advertise-peer-urls": peer_url,
        "key-file": f"{pki}/server.key",
        "listen-client-urls": f"https://{host_port(local, CLIENT_PORT)},{client_url}",
        "listen-metrics-urls": f"http://{host_port(local, METRICS_PORT)}",
        "listen-peer-urls": peer_url,
        "name": name,
        "peer-cert-file": f"{pki}/peer.crt",
        "peer-client-cert-auth": "true",
        "peer-key-file": f"{pki}/peer.key",
        "peer-trusted-ca-file": f"{pki}/ca.crt",
        "trusted-ca-file": f"{pki}/ca.crt",
    }


def _api_server(cluster: Cluster, address: str) -> dict[str, str]:
    return {
        "advertise-address": address,
        "allow-privileged": "true",
        "authorization-mode": "Node,RBAC",
        "client-ca-file": f"{PKI}/ca.crt",
        "enable-admission-plugins": "NodeRestriction",
        "enable-bootstrap-token-auth": "true",
        "etcd-cafile": f"{PKI}/etcd/ca.crt",
        "etcd-certfile": f"{PKI}/apiserver-etcd-client.crt",
        "etcd-keyfile": f"{PKI}/apiserver-etcd-client.key",
        "etcd-servers": ",".join(cluster.external_etcd) or f"https://{host_port(*local_etcd(cluster, address))}",
        "kubelet-client-certificate": f"{PKI}/apiserver-kubelet-client.crt",
        "kubelet-client-key": f"{PKI}/apiserver-kubelet-client.key",
        "kubelet-preferred-address-types": "InternalIP,ExternalIP,Hostname",
        "proxy-client-cert-file": f"{PKI}/front-proxy-client.crt",
        "proxy-client-key-file": f"{PKI}/front-proxy-client.key",
        "requestheader-allowed-names": "front-proxy-client",
        "requestheader-client-ca-file": f"{PKI}/front-proxy-ca.crt",
        "requestheader-extra-headers-prefix": "X-Remote-Extra-",
        "requestheader-group-headers": "X-Remote-Group",
        "requestheader-username-headers": "X-Remote-User",
        "secure-port": str(API_PORT),
        "service-account-issuer": f"https://kubernetes.default.svc.{cluster.domain}",
        "service-account-key-file": f"{PKI}/sa.pub",
        "service-account-signing-key-file": f"{PKI}/sa.key",
        "service-cluster-ip-range": ",".join(cluster.service_subnets),
        "tls-cert-file": f"{PKI}/apiserver.crt",
        "tls-private-key-file": f"{PKI}/apiserver.key",
    }


def mask_flags(cluster: Cluster) -> dict[str, str]:
    """Return the controller manager's flags for `nodeCidrMaskSize`. With routed pods, it allocates nothing.

    Dual-stack requires a flag for each IP family.
    """
    versions = [6 if ":" in subnet else 4 for subnet in cluster.pod_subnets] if cluster.pod_network != "routed" else []
    return {
        f"node-cidr-mask-size-ipv{version}" if len(versions) > 1 else "node-cidr-mask-size": str(size)
        for version in versions
        if (size := cluster.node_cidr_mask_size.of(version))
    }


def _controller_manager(cluster: Cluster) -> dict[str, str]:
    signs = "kubernetes" not in cluster.external_cas
    return {
        "allocate-node-cidrs": "false" if cluster.pod_network == "routed" else "true",
        "client-ca-file": f"{PKI}/ca.crt",
        "cluster-cidr": ",".join(cluster.pod_subnets),
        "cluster-name": cluster.name,
        "cluster-signing-cert-file": f"{PKI}/ca.crt" if signs else "",
        "cluster-signing-key-file": f"{PKI}/ca.key" if signs else "",
        "controllers": "*,bootstrapsigner,tokencleaner",
        **mask_flags(cluster),
        "requestheader-client-ca-file": f"{PKI}/front-proxy-ca.crt",
        "root-ca-file": f"{PKI}/ca.crt",
        "service-account-private-key-file": f"{PKI}/sa.key",
        "service-cluster-ip-range": ",".join(cluster.service_subnets),
        "use-service-account-credentials": "true",
    }
