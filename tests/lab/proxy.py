"""Keep this machine's HTTP proxy for downloads only.

Tests talk to servers on loopback, in network namespaces and on lab hosts, which a proxy cannot reach. `no_proxy` does
not help, because urllib takes no subnets.
"""

import os
import urllib.request
from urllib.parse import urlsplit

NAMES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
HIDDEN_PREFIX = "KUBEFORT_LAB_DOWNLOADS_"


def _hidden_name(name: str) -> str:
    # urllib takes every variable that ends with _proxy for a proxy.
    return HIDDEN_PREFIX + name.removesuffix("_proxy").upper()


def hide() -> None:
    """Take the proxy variables out of the environment of this process and its children. `variables` still has them."""
    for name in NAMES:
        upper_case_value = os.environ.pop(name.upper(), None)
        value = os.environ.pop(name, upper_case_value)
        if value:
            os.environ[_hidden_name(name)] = value


def variables() -> dict[str, str]:
    """Return the proxy variables for a process that downloads, whether or not they are hidden."""
    values = {}
    for name in NAMES:
        value = os.environ.get(_hidden_name(name)) or os.environ.get(name) or os.environ.get(name.upper())
        if value:
            values[name] = value
    return values


def handler(url: str) -> urllib.request.ProxyHandler:
    """Return the handler with which urllib downloads `url` through the proxy, unless `no_proxy` has its host."""
    proxies = {name.removesuffix("_proxy"): value for name, value in variables().items()}
    host = urlsplit(url).hostname or ""
    exceptions = ["localhost", "127.0.0.1", *proxies.pop("no", "").split(",")]
    for exception in exceptions:
        domain = exception.strip().lstrip(".")
        if domain in ("*", host) or host.endswith(f".{domain}"):
            return urllib.request.ProxyHandler({})
    return urllib.request.ProxyHandler(proxies)
