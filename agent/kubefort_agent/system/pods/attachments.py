"""Read how the running pods are attached to the pod network, and open sockets as if in one of them.

The source is the result that libcni caches for every network plugin (libcni/api.go, cachedInfo).
"""

import contextlib
import functools
import ipaddress
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.errors import MALFORMED
from kubefort.system import files, syscalls

from kubefort_agent.system.host import Host
from kubefort_agent.system.pods.pod_networks import RESULTS
from kubefort_agent.system.runtimes.containerd import NAMESPACE, TASKS
from kubefort_agent.system.runtimes.containerd_config import locations

INTERFACE = "eth0"
_CLONE_NEWNET = 0x40000000


@dataclass(frozen=True)
class Attachment:
    """A pod's sandbox in a network.

    Attributes:
        result: The Result of the CNI specification.
        port_mappings: The pod's host ports, as the runtime passed them to the plugins.
        nameservers, searches: The content of the pod's resolv.conf.
    """

    network: str
    sandbox: str
    namespace: str
    name: str
    addresses: tuple[ipaddress.IPv4Interface | ipaddress.IPv6Interface, ...]
    result: dict[str, Any]
    port_mappings: tuple[Any, ...]
    nameservers: tuple[str, ...]
    searches: tuple[str, ...]

    @property
    def host_devices(self) -> list[dict[str, str]]:
        """The name and MAC address of each device outside the pod. A bridge comes first."""
        return [device for device in self.result.get("interfaces") or () if not device.get("sandbox")]


def running(host: Host) -> list[Attachment]:
    """Return the attachments of the running sandboxes. Starts no process, and reads each file only once."""
    names = [name for name in files.visible(host.path(RESULTS)) if name.endswith(f"-{INTERFACE}")]
    if not names:
        return []
    running_sandboxes = host.containerd.tasks()
    attachments = []
    for name in names:
        sandbox = name.rsplit("-", 2)[-2]  # the name is NETWORK-SANDBOX-INTERFACE
        if sandbox in running_sandboxes:
            with contextlib.suppress(OSError, *MALFORMED):  # torn, or just deleted
                attachments.append(_read(host.path(RESULTS) / name))
    return attachments


@functools.lru_cache(256)
def _read(path: Path) -> Attachment:
    cached = json.loads(path.read_bytes())
    cni_args = dict(cached["cniArgs"])
    capabilities = cached.get("capabilityArgs") or {}
    dns_settings = capabilities.get("dns") or {}
    dns = {key.lower(): tuple(values or ()) for key, values in dns_settings.items()}
    return Attachment(
        network=cached["networkName"],
        sandbox=cached["containerId"],
        namespace=cni_args["K8S_POD_NAMESPACE"],
        name=cni_args["K8S_POD_NAME"],
        addresses=tuple(ipaddress.ip_interface(ip["address"]) for ip in cached["result"]["ips"]),
        result=cached["result"],
        port_mappings=tuple(capabilities.get("portMappings") or ()),
        nameservers=dns.get("servers", ()),
        searches=dns.get("searches", ()),
    )


def namespace_of(host: Host, pod: Attachment) -> Path:
    """Return the file of the pod's network namespace. Raises OSError."""
    for device in pod.result.get("interfaces") or ():
        if namespace := device.get("sandbox"):
            return host.path(namespace)
    # Not every plugin reports the namespace, but the sandbox's process is in it.
    task = host.path(locations(host.root).state) / TASKS / NAMESPACE / pod.sandbox
    pid = (task / "init.pid").read_text().strip()
    return host.path("/proc") / pid / "ns/net"


def open_socket(namespace: Path, family: int, kind: int) -> socket.socket:
    """Return a non-blocking socket that belongs to a network namespace. Raises OSError."""

    def create() -> socket.socket:
        with namespace.open("rb") as file:
            syscalls.setns(file.fileno(), _CLONE_NEWNET)
        return socket.socket(family, kind | socket.SOCK_NONBLOCK)

    with ThreadPoolExecutor(1) as thread:  # only this thread changes its namespace, and then it ends
        return thread.submit(create).result()
