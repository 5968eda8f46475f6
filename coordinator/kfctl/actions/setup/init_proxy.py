"""Decide what the proxy in the environment of `kfctl init` means for the new cluster. No I/O.

The coordinator and containerd do not inherit that environment. They use only the setting `proxy`.
"""

import ipaddress
import json
from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

from kubefort.config.host_files import proxy_errors
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.model.settings import http_proxy, named_addons
from kubefort.model.settings.cluster import Cluster, Proxy

from kfctl.actions.setup.init_config import InitOptions

CHECK = "HTTPProxy"
"""The name for --ignore-preflight-errors."""


def inherited_proxy(
    options: InitOptions, file: ClusterFile, environment: Mapping[str, str], note: Callable[[str], None]
) -> Proxy | None:
    """Return the proxy that the cluster takes from the environment, or None if it takes none.

    If the environment has a proxy that the cluster cannot take, say what to add to cluster.yaml: by raising Refused if
    add-ons must be downloaded, and otherwise in a warning to `note`.
    """
    proxy = _read(environment)
    if proxy is None or file.proxy is not None:
        return None
    blocker = _inheritance_blocker(proxy, options)
    if blocker is None:
        return proxy
    problem = f"the cluster cannot take the proxy in https_proxy for charts and images: {blocker}"
    if options.cluster_file:
        advice = f"add these lines to {options.cluster_file}:"
    else:
        advice = "save these lines as cluster.yaml, and add --config cluster.yaml:\n"
        advice += "  apiVersion: kubefort.dev/v1\n  kind: Cluster"
    advice += "".join(f"\n  {line}" for line in _settings(proxy))
    is_ignored = any(name.lower() in ("all", CHECK.lower()) for name in options.ignored)
    if _downloads_addons(options, file) and not is_ignored:
        raise Refused(
            problem,
            f"{advice}\nif the hosts need no proxy, pass --ignore-preflight-errors={CHECK}; nothing was changed",
        )
    note(f"warning: {problem}. If the hosts need a proxy, {advice}")
    return None


def unused_proxy_warning(cluster: Cluster, environment: Mapping[str, str]) -> str | None:
    """Return what to add to the settings if the environment has another proxy than an existing cluster, or None."""
    proxy = _read(environment)
    if proxy is None:
        return None
    if cluster.proxy and _without_login(proxy.https_proxy).rstrip("/") == cluster.proxy.https_proxy.rstrip("/"):
        return None
    lines = "".join(f"\n  {line}" for line in _settings(proxy))
    return (
        "the cluster keeps its settings, so it does not use the proxy in https_proxy for charts and images. "
        f"If the hosts need that proxy, run `kfctl config edit` once the control plane runs, and set:{lines}"
    )


def kubectl_warning(cluster: Cluster, environment: Mapping[str, str]) -> str | None:
    """Return what to run if kubectl would send its requests to the environment's proxy, or None."""
    url = f"https://{cluster.endpoint}"
    if not cluster.endpoint or http_proxy.proxy_for(url, environment) is None:
        return None
    # kubectl prefers the name in upper case, unlike kfctl.
    name = "NO_PROXY" if environment.get("NO_PROXY") else "no_proxy"
    return (
        "if your shell has https_proxy, kubectl uses that proxy too. To reach the cluster directly, run:\n"
        f'export {name}="${name},{urlsplit(url).hostname}"'
    )


def _read(environment: Mapping[str, str]) -> Proxy | None:
    """Return the environment's proxy, whose URLs may contain a login, or None if HTTPS requests use no proxy."""
    https_proxy = _url(_variable(environment, "https_proxy"))
    no_proxy = tuple(_variable(environment, "no_proxy").replace(",", " ").split())
    # Public registries and chart repositories use HTTPS, so http_proxy alone would not help the cluster.
    if not https_proxy or "*" in no_proxy:
        return None
    return Proxy(http_proxy=_url(_variable(environment, "http_proxy")), https_proxy=https_proxy, no_proxy=no_proxy)


def _variable(environment: Mapping[str, str], name: str) -> str:
    """Return a variable in lower case, or else in upper case, as kfctl's own downloads read it. It may be empty."""
    return environment.get(name, environment.get(name.upper(), "")).strip()


def _url(value: str) -> str:
    if value and "://" not in value:
        return f"http://{value}"
    return value


def _inheritance_blocker(proxy: Proxy, options: InitOptions) -> str | None:
    """Return why the cluster must not take a proxy without being asked to, or None."""
    if _has_login(proxy):
        return "it has a login, which may be personal, and every host would store it"
    errors = "; ".join(str(error) for error in proxy_errors(proxy))
    if errors:
        return errors
    if _is_loopback(proxy.https_proxy) or _is_loopback(proxy.http_proxy):
        return "other hosts cannot reach a loopback address"
    if options.cluster_file:
        # Otherwise, the file would not describe the cluster, and `kfctl apply` could remove the proxy.
        return f"{options.cluster_file} does not set `proxy`"
    return None


def _has_login(proxy: Proxy) -> bool:
    return "@" in proxy.https_proxy or "@" in proxy.http_proxy


def _without_login(url: str) -> str:
    login, at, address = url.rpartition("@")
    if not at:
        return url
    # A password may contain "://" too, so keep only a known scheme.
    scheme = login.partition("://")[0]
    if scheme not in ("https", "socks5"):
        scheme = "http"
    return f"{scheme}://{address}"


def _is_loopback(url: str) -> bool:
    host = ""
    try:
        host = urlsplit(url).hostname or ""
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def _downloads_addons(options: InitOptions, file: ClusterFile) -> bool:
    """Return whether the coordinator is sure to download a chart or a manifest. A bundle may have them all."""
    if options.bundles:
        return False
    if options.basic_addons:
        return True
    return any(addon.artifact_name or named_addons.definition_of(addon) for addon in file.addons)


def _settings(proxy: Proxy) -> list[str]:
    """Return the lines of cluster.yaml for a proxy. They never contain its login."""
    lines = ["proxy:"]
    for field, url in (("httpProxy", proxy.http_proxy), ("httpsProxy", proxy.https_proxy)):
        if not url:
            continue
        public_url = _without_login(url)
        line = f"  {field}: {public_url}"
        if _is_loopback(public_url):
            line += "  # use an address that every host reaches"
        lines.append(line)
    if proxy.no_proxy:
        lines.append(f"  noProxy: {json.dumps(proxy.no_proxy)}")
    if _has_login(proxy):
        lines.append("  username: USER")
        lines.append("  passwordFile: proxy-password  # a file next to cluster.yaml")
    return lines
