"""The flags that kubeadm gives the control-plane components, and how an operator's flags combine with them.

The sources are cmd/kubeadm/app/phases/controlplane/manifests.go and cmd/kubeadm/app/phases/etcd/local.go. The agent
adds the flags that depend on the version or on the state of the host.
"""

import itertools
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace

from kubefort.kubeadm.addresses import API_PORT, host_port, ip_version
from kubefort.kubeadm.names import PORTS
from kubefort.model.settings.cluster import Cluster, ComponentSettings, FlagValue, flag_values
from kubefort.model.settings.defaults import ADMISSION_PLUGINS_ADD_UP, CURRENT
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
_ENABLE_PLUGINS = "enable-admission-plugins"
_NODE_RESTRICTION = "NodeRestriction"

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


class FixedAddress(NamedTuple):
    """An address that a component's flag listens on, and that not every host has."""

    component: str
    flag: str
    address: str


def loopback(address: str) -> str:
    """Return the loopback address in the IP family of `address`."""
    return "::1" if ":" in address else "127.0.0.1"


def on_host(settings: ComponentSettings, address: str) -> ComponentSettings:
    """Return the settings with `address` in place of HOST_ADDRESS. In a URL, an IPv6 address gets brackets."""
    address_in_url = f"[{address}]" if ":" in address else address

    def fill_in(text: str) -> str:
        return text.replace(f"//{HOST_ADDRESS}", f"//{address_in_url}").replace(HOST_ADDRESS, address)

    extra_args: dict[str, FlagValue] = {}
    for flag, value in settings.extra_args.items():
        if value is None:
            extra_args[flag] = None
        elif isinstance(value, str):
            extra_args[flag] = fill_in(value)
        else:
            extra_args[flag] = tuple(fill_in(text) for text in value)
    return replace(settings, extra_args=extra_args)


def fixed_addresses(cluster: Cluster) -> list[FixedAddress]:
    """Return each address that a control-plane component's flag listens on, and that not every host has."""
    on_every_host = ("", *ANY_ADDRESS, *LOOPBACKS)
    fixed = []
    for component in PORTS:
        # Every host has its own address, so the placeholder for it can count as loopback.
        settings = on_host(cluster.component(component), LOOPBACKS[0])
        for flag in LISTEN_FLAGS:
            for address in _listen_addresses(flag, settings.flag(flag)):
                if address not in on_every_host:
                    fixed.append(FixedAddress(component, flag, address))
    return fixed


def _listen_addresses(flag: str, value: str) -> list[str]:
    if flag == "bind-address":
        return [value]
    return [listener.host for listener in (*listeners(value, "http"), *listeners(value, "https"))]


def default_flags(component: str, cluster: Cluster, name: str, address: str) -> dict[str, str]:
    """Return kubeadm's flags for a control-plane component on the node with this name and address."""
    if component == "etcd":
        return _etcd_flags(name, address)
    if component == "kube-apiserver":
        return _api_server_flags(cluster, address)
    kubeconfig = KUBECONFIGS[component]
    flags = {
        "authentication-kubeconfig": kubeconfig,
        "authorization-kubeconfig": kubeconfig,
        "bind-address": "127.0.0.1",
        "kubeconfig": kubeconfig,
        "leader-elect": "true",
    }
    if component == "kube-controller-manager":
        flags |= _controller_manager_flags(cluster)
    return flags


def combine(
    component: str, defaults: Mapping[str, str], extra: Mapping[str, FlagValue], defaults_version: int = CURRENT
) -> dict[str, FlagValue]:
    """Return the defaults with the operator's flags. A default is left out if one of those flags excludes it.

    The operator's admission plugins are added to the default ones.
    """
    excluded = {flag for pair in conflicts(component, extra, defaults) for flag in pair}
    flags: dict[str, FlagValue] = {name: value for name, value in defaults.items() if name not in excluded}
    # The API server exits if a plugin is both enabled and disabled.
    disabled_plugins = items(extra.get("disable-admission-plugins"))
    own_plugins = [plugin for plugin in items(flags.get(_ENABLE_PLUGINS)) if plugin not in disabled_plugins]
    if own_plugins:
        flags[_ENABLE_PLUGINS] = ",".join(own_plugins)
    else:
        flags.pop(_ENABLE_PLUGINS, None)
    flags.update(extra)

    plugins = flag_values(extra.get(_ENABLE_PLUGINS))
    missing_plugins = [plugin for plugin in own_plugins if plugin not in items(plugins)]
    if defaults_version < ADMISSION_PLUGINS_ADD_UP and _NODE_RESTRICTION in missing_plugins:
        missing_plugins.remove(_NODE_RESTRICTION)
    if plugins and missing_plugins:
        flags[_ENABLE_PLUGINS] = ",".join((*missing_plugins, *items(plugins)))
    # The operator removes a flag by giving it no value.
    return {name: value for name, value in flags.items() if flag_values(value)}


def conflicts(
    component: str, first_flags: Mapping[str, FlagValue], second_flags: Mapping[str, FlagValue]
) -> list[tuple[str, str]]:
    """Return each pair of a flag in `first_flags` and a flag in `second_flags` that exclude each other."""
    pattern_pairs = list(EXCLUSIVE.get(component, ()))
    pattern_pairs += [(right, left) for left, right in pattern_pairs]
    pairs: list[tuple[str, str]] = []
    for first_pattern, second_pattern in pattern_pairs:
        pairs += itertools.product(_matching(first_flags, first_pattern), _matching(second_flags, second_pattern))
    return pairs


def _matching(flags: Mapping[str, FlagValue], pattern: str) -> list[str]:
    """Return the flags that match a shell pattern NAME=VALUE, or that match a pattern NAME and are not empty."""
    name_pattern, _, value_pattern = pattern.partition("=")
    value_pattern = value_pattern or "?*"
    matching = []
    for name, value in flags.items():
        if fnmatchcase(name, name_pattern) and any(fnmatchcase(text, value_pattern) for text in flag_values(value)):
            matching.append(name)
    return matching


def items(value: FlagValue) -> list[str]:
    """Return the items of a flag that takes a comma-separated list."""
    joined = ",".join(flag_values(value))
    return [item.strip() for item in joined.split(",") if item.strip()]


def listeners(urls: FlagValue, scheme: str) -> list[HealthEndpoint]:
    """Return the addresses of the well-formed URLs with this scheme in one of etcd's listen flags."""
    endpoints = []
    for url in items(urls):
        try:
            parts = urlsplit(url)
            if parts.scheme == scheme and parts.hostname and parts.port:
                endpoints.append(HealthEndpoint(parts.hostname, parts.port))
        except ValueError:
            continue
    return endpoints


def local_metrics(urls: FlagValue) -> HealthEndpoint | None:
    """Return the first of etcd's metrics URLs that a host can check without credentials, preferably on loopback."""
    candidates = listeners(urls, "http")
    for listener in candidates:
        if listener.host in ANY_ADDRESS or listener.host in LOOPBACKS:
            return listener
    return candidates[0] if candidates else None


def local_etcd(cluster: Cluster, address: str) -> tuple[str, int]:
    """Return the address at which the API server reaches its host's etcd member: on loopback, if etcd listens there."""
    urls = on_host(cluster.component("etcd"), address).flag("listen-client-urls")
    hosts = {listener.host for listener in listeners(urls, "https") if listener.port == CLIENT_PORT}
    # Without the operator's flag, kubeadm's default applies, which includes loopback.
    listens_on_loopback = not hosts or not hosts.isdisjoint((*ANY_ADDRESS, loopback(address), "localhost"))
    host = loopback(address) if listens_on_loopback else address
    return host, CLIENT_PORT


def health_listener(component: str, cluster: Cluster, address: str) -> HealthEndpoint:
    """Return the address for health checks of a control-plane component, following the operator's flags."""
    settings = on_host(cluster.component(component), address)
    if component == "etcd":
        configured = local_metrics(settings.flag("listen-metrics-urls"))
        return configured or HealthEndpoint(loopback(address), METRICS_PORT)
    if component == "kube-apiserver":
        return HealthEndpoint(address, API_PORT)

    secure_port = settings.flag("secure-port")
    port = int(secure_port) if is_number(secure_port) else default_health_port(component)
    bind_address = settings.flag("bind-address") or "127.0.0.1"
    if bind_address in ANY_ADDRESS:
        # As in a pod's probe, an empty host means the pod's own address.
        return HealthEndpoint("", port)
    return HealthEndpoint(bind_address, port)


def default_health_port(component: str) -> int:
    """Return the port on which a control-plane component answers health checks by default."""
    return METRICS_PORT if component == "etcd" else PORTS[component][0]


def health_port(component: str, cluster: Cluster) -> int:
    """Return the port on which a control-plane component answers health checks, following the operator's flags."""
    return health_listener(component, cluster, LOOPBACKS[0]).port


def ports(component: str, cluster: Cluster) -> tuple[int, ...]:
    """Return the ports of a control-plane component, following the operator's flags."""
    port = health_port(component, cluster)
    return (CLIENT_PORT, PEER_PORT, port) if component == "etcd" else (port,)


def _etcd_flags(name: str, address: str) -> dict[str, str]:
    pki = PKI / "etcd"
    local = loopback(address)
    client_url = f"https://{host_port(address, CLIENT_PORT)}"
    peer_url = f"https://{host_port(address, PEER_PORT)}"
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


def _own_admission_plugins(cluster: Cluster) -> str:
    return f"{_NODE_RESTRICTION},DenyServiceExternalIPs" if cluster.deny_external_ips else _NODE_RESTRICTION


def admission_flags(cluster: Cluster) -> dict[str, FlagValue]:
    """Return the flag with which an API server that kubeadm sets up also denies external IPs, if the cluster does."""
    if not cluster.deny_external_ips:
        return {}
    defaults = {_ENABLE_PLUGINS: _own_admission_plugins(cluster)}
    flags = combine("kube-apiserver", defaults, cluster.component("kube-apiserver").extra_args)
    return {_ENABLE_PLUGINS: flags.get(_ENABLE_PLUGINS)}


def _api_server_flags(cluster: Cluster, address: str) -> dict[str, str]:
    return {
        "advertise-address": address,
        "allow-privileged": "true",
        "authorization-mode": "Node,RBAC",
        "client-ca-file": f"{PKI}/ca.crt",
        _ENABLE_PLUGINS: _own_admission_plugins(cluster),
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
    if cluster.pod_network == "routed":
        return {}
    is_dual_stack = len(cluster.pod_subnets) > 1
    flags = {}
    for subnet in cluster.pod_subnets:
        version = ip_version(subnet)
        if size := cluster.node_cidr_mask_size.of(version):
            flag = f"node-cidr-mask-size-ipv{version}" if is_dual_stack else "node-cidr-mask-size"
            flags[flag] = str(size)
    return flags


def _controller_manager_flags(cluster: Cluster) -> dict[str, str]:
    # Without the CA's key, the signing flags are empty, which turns the CSR signer off.
    has_ca_key = "kubernetes" not in cluster.external_cas
    return {
        "allocate-node-cidrs": "false" if cluster.pod_network == "routed" else "true",
        "client-ca-file": f"{PKI}/ca.crt",
        "cluster-cidr": ",".join(cluster.pod_subnets),
        "cluster-name": cluster.name,
        "cluster-signing-cert-file": f"{PKI}/ca.crt" if has_ca_key else "",
        "cluster-signing-key-file": f"{PKI}/ca.key" if has_ca_key else "",
        "controllers": "*,bootstrapsigner,tokencleaner",
        **mask_flags(cluster),
        "requestheader-client-ca-file": f"{PKI}/front-proxy-ca.crt",
        "root-ca-file": f"{PKI}/ca.crt",
        "service-account-private-key-file": f"{PKI}/sa.key",
        "service-cluster-ip-range": ",".join(cluster.service_subnets),
        "use-service-account-credentials": "true",
    }
