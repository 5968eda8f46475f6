"""Check the addresses at which a machine outside the hosts' network reaches the cluster."""

import ipaddress
import re
from collections.abc import Sequence
from typing import NamedTuple

from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.system.paths import FLEET_PORT

_HOST_AND_PORT = re.compile(r"(\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9][a-z0-9._-]{0,252}))(:(?P<port>[0-9]{1,5}))?")


class _Route(NamedTuple):
    """A host and a port. `ip_version` is None if the host is a DNS name."""

    host: str
    port: int
    ip_version: int | None


def of_api(text: str) -> str:
    """Return the URL for a value of --server, which may be a URL already. Raises InvalidInput."""
    route = _parse(text.removeprefix("https://").removesuffix("/"), API_PORT, "--server")
    if text.startswith("https://") and not re.search(r":[0-9]+/?$", text):
        route = route._replace(port=443)  # as kubectl would read it
    return f"https://{host_port(route.host, route.port)}"


def of_coordinators(texts: Sequence[str]) -> str:
    """Return the `address` of a configuration for the values of --address. Raises InvalidInput."""
    routes = list(dict.fromkeys(_parse(part.strip(), FLEET_PORT, "--address") for part in ",".join(texts).split(",")))
    # gRPC takes one name, or a list of addresses of one family.
    if len(routes) > 1 and {route.ip_version for route in routes} not in ({4}, {6}):
        raise InvalidInput(
            f"cannot use {', '.join(texts)} together: expected only IPv4 addresses, or only IPv6 addresses",
            "pass the IP addresses of the hosts, or one DNS name that resolves to all of them",
        )
    return ",".join(host_port(route.host, route.port) for route in routes)


def _parse(text: str, default_port: int, flag: str) -> _Route:
    if _ip_version(text) == 6:
        text = f"[{text}]"
    if match := _HOST_AND_PORT.fullmatch(text.lower()):
        host = match["ipv6"] or match["name"]
        route = _Route(host, int(match["port"] or default_port), _ip_version(host))
        is_meant_as_ip = bool(match["ipv6"]) or host.replace(".", "").isdigit()
        if 1 <= route.port <= 65535 and is_meant_as_ip == (route.ip_version is not None):
            return route
    raise InvalidInput(
        f"invalid {flag} {text!r}: expected a DNS name or an IP address, with an optional port",
        f"pass a value such as 203.0.113.1, cluster.example.org:{default_port} or [2001:db8::1]:{default_port}",
    )


def _ip_version(host: str) -> int | None:
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return None
