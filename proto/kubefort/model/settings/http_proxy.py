"""Which requests go through the cluster's HTTP proxy. The rules are those of Go, and so of containerd. No I/O."""

import contextlib
import ipaddress
from collections.abc import Iterable, Mapping
from urllib.parse import quote, urlsplit

from kubefort.model.settings.cluster import Cluster, Proxy

LOOPBACK = ("localhost", "127.0.0.0/8", "::1")
_PRIVATE = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))


def exceptions(cluster: Cluster, addresses: Iterable[str] = (), name: str | None = None) -> tuple[str, ...]:
    """Return the destinations that bypass the proxy on the host with these addresses and this name."""
    host_addresses = [address for address in addresses if address]
    destinations = [*LOOPBACK, name, *host_addresses]
    # A private address exempts its whole private range.
    for network in _PRIVATE:
        if any(ipaddress.ip_address(address) in network for address in host_addresses):
            destinations.append(str(network))
    destinations.append(urlsplit(f"//{cluster.endpoint}").hostname)
    if cluster.vip:
        destinations.append(cluster.vip.address)
    destinations += [*cluster.pod_subnets, *cluster.service_subnets, ".svc", f".{cluster.domain}"]
    if cluster.proxy:
        destinations += cluster.proxy.no_proxy
    return tuple(dict.fromkeys(destination for destination in destinations if destination))


def variables(proxy: Proxy, password: bytes, direct: Iterable[str]) -> dict[str, str]:
    """Return HTTP_PROXY, HTTPS_PROXY and NO_PROXY. `password` is the content of its file."""
    login = ""
    if proxy.username:
        quoted_password = quote(password.rstrip(b"\r\n"), safe="")
        login = f"{quote(proxy.username, safe='')}:{quoted_password}@"
    return {
        "HTTP_PROXY": proxy.http_proxy.replace("://", f"://{login}", 1),
        "HTTPS_PROXY": proxy.https_proxy.replace("://", f"://{login}", 1),
        "NO_PROXY": ",".join(direct),
    }


def proxy_for(url: str, environment: Mapping[str, str]) -> str | None:
    """Return the URL of the proxy that the environment names for `url`, or None for a direct connection.

    Raises ValueError if `url` is malformed.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    default_port = 443 if parts.scheme == "https" else 80
    port = parts.port or default_port
    proxy = _variable(environment, f"{parts.scheme}_proxy")
    if not proxy:
        return None
    no_proxy = (*LOOPBACK, *_variable(environment, "no_proxy").split(","))
    if any(_covers(entry.strip(), host, port) for entry in no_proxy):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _variable(environment: Mapping[str, str], name: str) -> str:
    """Return the value of a variable in upper case, or else in lower case. It is empty if neither is set."""
    return environment.get(name.upper()) or environment.get(name, "")


def of_cluster(cluster: Cluster, url: str) -> str | None:
    """Return the cluster's proxy for `url` without its password, or None. The hosts' addresses are not known here."""
    if cluster.proxy is None:
        return None
    try:
        return proxy_for(url, variables(cluster.proxy, password=b"", direct=exceptions(cluster)))
    except ValueError:
        # Validation reports the malformed URL.
        return None


def _covers(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY matches a host and port.

    A name covers its subdomains too. With a leading "." or "*.", it covers only those.
    """
    entry = entry.lower()
    has_port = entry.count(":") == 1 or "]:" in entry
    if has_port:
        # Another port stays in the entry, which then matches nothing.
        entry = entry.removesuffix(f":{port}")
    # Unless both are addresses, they are compared as names.
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    if entry in ("*", host):
        return True
    domain = entry.removeprefix("*").removeprefix(".")
    return bool(domain) and host.endswith(f".{domain}")
