"""Which requests go through the cluster's HTTP proxy. The rules are those of Go, and so of containerd. No I/O."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterable, Mapping
from urllib.parse import quote, urlsplit

from kubefort.model.settings.cluster import Cluster, Proxy

LOOPBACK = ("localhost", "127.0.0.0/8", "::1")
_PRIVATE = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))


def exceptions(cluster: Cluster, addresses: Iterable[str] = (), name: str = "") -> tuple[str, ...]:
    """Return the destinations that bypass the proxy on the host with these addresses and this name."""
    own = [address for address in addresses if address]
    networks = [str(block) for block in _PRIVATE if any(ipaddress.ip_address(each) in block for each in own)]
    found = (
        *(*LOOPBACK, name, *own, *networks),
        urlsplit(f"//{cluster.endpoint}").hostname,
        cluster.vip.address if cluster.vip else "",
        *(*cluster.pod_subnets, *cluster.service_subnets, ".svc", f".{cluster.domain}"),
        *(cluster.proxy.no_proxy if cluster.proxy else ()),
    )
    return tuple(dict.fromkeys(each for each in found if each))


def variables(proxy: Proxy, password: bytes, direct: Iterable[str]) -> dict[str, str]:
    """Return HTTP_PROXY, HTTPS_PROXY and NO_PROXY. `password` is the content of its file."""
    secret = quote(password.rstrip(b"\r\n"), safe="")
    login = f"{quote(proxy.username, safe='')}:{secret}@" if proxy.username else ""
    urls = {"HTTP_PROXY": proxy.http_proxy, "HTTPS_PROXY": proxy.https_proxy}
    return {name: url.replace("://", f"://{login}", 1) for name, url in urls.items()} | {"NO_PROXY": ",".join(direct)}


def proxy_for(url: str, environment: Mapping[str, str]) -> str:
    """Return the URL of the proxy that the variables, in either case, name for `url`, or "". Raises ValueError."""

    def value(name: str) -> str:
        return environment.get(name.upper()) or environment.get(name, "")

    parts = urlsplit(url)
    host = parts.hostname or ""
    port = parts.port or (443 if parts.scheme == "https" else 80)
    proxy = value(f"{parts.scheme}_proxy")
    if not proxy or any(_covers(each.strip(), host, port) for each in (*LOOPBACK, *value("no_proxy").split(","))):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def of_cluster(cluster: Cluster, url: str) -> str:
    """Return the proxy for `url` without its password, or "". The hosts' own addresses are not known here."""
    with contextlib.suppress(ValueError):  # validation reports the URL
        return proxy_for(url, variables(cluster.proxy, b"", exceptions(cluster))) if cluster.proxy else ""
    return ""


def _covers(entry: str, host: str, port: int) -> bool:
    """A name covers its subdomains too. With a leading "." or "*.", it covers only those."""
    entry = entry.lower()
    if entry.count(":") == 1 or "]:" in entry:
        entry = entry.removesuffix(f":{port}")
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    suffix = f".{entry.removeprefix('*').removeprefix('.')}"
    return entry in ("*", host) or (suffix != "." and host.endswith(suffix))
