"""Gather the host facts that affect the desired state, and the facts that the agent reports."""

import contextlib
import ipaddress
import itertools
import os
import platform
import re
import shutil
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil
from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import network_of
from kubefort.model.hosts.status import Facts
from kubefort.system import file_status
from kubefort.system.files import text_or_empty

from kubefort_agent.system import processes
from kubefort_agent.system.binary_versions import installed_version
from kubefort_agent.system.network import interfaces
from kubefort_agent.system.runtimes import containerd_config, installations

CAP_SYS_RESOURCE = 24

_CNI_DIRECTORIES = ("/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni")
_FAMILY_IDS = {
    "debian": {"debian", "ubuntu"},
    "el": {"rhel", "fedora", "centos", "rocky", "almalinux", "ol"},
    "suse": {"suse", "opensuse", "sles"},
    "arch": {"arch"},
}
_PACKAGE_MANAGERS = {"zypper": "suse", "dnf": "el", "pacman": "arch", "dpkg": "debian"}
"""In the order of asking: other distributions often have dpkg installed, to build packages."""


@dataclass(frozen=True)
class HostFacts:
    """Properties of a host that affect its desired state.

    Attributes:
        cgroup_driver: "systemd" or "cgroupfs". kubelet and the container runtime must both use it.
        cgroup_version: 1 or 2.
        containerd_version: For example "1.7.24". Empty if containerd is not installed.
        containerd_socket: The path of containerd's socket.
        containerd_certs_dir: The directory in which containerd looks for HOST/hosts.toml (registry `config_path`).
        os_family: "debian", "el", "suse", "arch" or "unknown".
        cni_bin_dir: The directory of the CNI plugins.
        oom_restricted: Whether processes cannot lower oom_score_adj (no CAP_SYS_RESOURCE).
        runtime: Who installed each part of the container runtime. `gather` describes only the host's own parts;
            see kubefort_agent.core.components.bundled_runtime.planned_facts.
        memory: The size of the memory in bytes.
        selinux: Whether SELinux is enabled, in enforcing or permissive mode.
        haproxy_version: The version of the host's HAProxy package. Empty if it has none that works.
    """

    cgroup_driver: str = "systemd"
    cgroup_version: int = 2
    containerd_version: str = ""
    containerd_socket: str = "/run/containerd/containerd.sock"
    containerd_certs_dir: str = "/etc/containerd/certs.d"
    os_family: str = "debian"
    cni_bin_dir: str = "/opt/cni/bin"
    oom_restricted: bool = False
    runtime: installations.InstalledParts = field(default_factory=installations.InstalledParts)
    cpus: int = 2
    memory: int = 2**31
    selinux: bool = False
    haproxy_version: str = ""


def os_release(root: Path = Path("/")) -> dict[str, str]:
    """Return the fields of /etc/os-release."""
    fields = {}
    text = text_or_empty(root / "etc/os-release") or text_or_empty(root / "usr/lib/os-release")
    for line in text.splitlines():
        name, equals, value = line.partition("=")
        if equals:
            fields[name.strip()] = value.strip().strip("\"'")
    return fields


def os_family(release: dict[str, str]) -> str:
    """Return the distribution family for the ID and ID_LIKE fields of os-release, or else by the package manager."""
    ids = {release.get("ID", ""), *release.get("ID_LIKE", "").split()}
    for family, family_ids in _FAMILY_IDS.items():
        if ids & family_ids:
            return family
    for binary, family in _PACKAGE_MANAGERS.items():
        if shutil.which(binary):
            return family
    return "unknown"


def cgroup_version(root: Path = Path("/")) -> int:
    return 2 if file_status.exists(root / "sys/fs/cgroup/cgroup.controllers") else 1


def _cgroup_driver(version: int, root: Path) -> str:
    """Choose cgroupfs on cgroup v1, because systemd may not own every controller mount (as in a container)."""
    return "systemd" if version == 2 and file_status.is_dir(root / "run/systemd/system") else "cgroupfs"


def _oom_restricted(root: Path) -> bool:
    match = re.search(r"^CapBnd:\s*([0-9a-f]+)", text_or_empty(root / "proc/self/status"), re.MULTILINE)
    if match is None:
        return False
    capabilities = int(match[1], 16)
    return not capabilities & (1 << CAP_SYS_RESOURCE)


def _find_cni_directory(root: Path) -> str:
    """Return the first directory that is not a link and has the bridge plugin, or else the usual one."""
    for directory in _CNI_DIRECTORIES:
        local = root / directory.lstrip("/")
        if not file_status.is_symlink(local) and file_status.exists(local / "bridge"):
            return directory
    return _CNI_DIRECTORIES[0]


async def _haproxy_version(root: Path) -> str:
    try:
        return await installed_version(str(root / "usr/sbin/haproxy"), flag="-v")
    except KubefortError, OSError:  # most hosts do not use it
        return ""


async def gather(root: Path = Path("/")) -> HostFacts:
    """Gather the facts of the host whose file system is at `root`."""
    version = cgroup_version(root)
    certs_directory = await containerd_config.certs_directory(root)  # before `locations`, which relies on it
    return HostFacts(
        cgroup_driver=_cgroup_driver(version, root),
        cgroup_version=version,
        containerd_version=await installations.own_containerd_version(),
        containerd_socket=containerd_config.locations(root).socket,
        containerd_certs_dir=certs_directory,
        haproxy_version=await _haproxy_version(root),
        selinux=file_status.exists(root / "sys/fs/selinux/enforce"),
        os_family=os_family(os_release(root)),
        cni_bin_dir=installations.own_cni_directory(root) or _find_cni_directory(root),
        oom_restricted=_oom_restricted(root),
        runtime=installations.installed(root),
        cpus=os.cpu_count() or 1,
        memory=memory(root),
    )


def memory(root: Path) -> int:
    """Return the size of the memory in bytes, or 0 if it is unknown."""
    with contextlib.suppress(OSError), processes.procfs(root):
        return psutil.virtual_memory().total
    return 0


class _AssignedAddress(NamedTuple):
    address: str
    netmask: str | None


def _assigned_addresses() -> Iterator[_AssignedAddress]:
    """Yield the IP addresses of all interfaces, except IPv6 link-local ones. Raises OSError."""
    for entry in itertools.chain(*psutil.net_if_addrs().values()):
        is_link_local = "%" in entry.address
        if entry.family in (socket.AF_INET, socket.AF_INET6) and not is_link_local:
            yield _AssignedAddress(entry.address, entry.netmask)


def addresses() -> tuple[str, ...]:
    """Return the addresses of the host's interfaces, except loopback and IPv6 link-local ones, or () if unknown."""
    with contextlib.suppress(OSError):
        unique = dict.fromkeys(assigned.address for assigned in _assigned_addresses())
        return tuple(address for address in unique if not ipaddress.ip_address(address).is_loopback)
    return ()


def networks(root: Path, address: str) -> tuple[str, ...]:
    """Return the subnets of the host's interfaces as CIDRs, or () if unknown. A single address is no subnet.

    If none contains the advertise `address`, as with a /32, the on-link routes follow: they say who the neighbors are.
    """
    cidrs = []
    with contextlib.suppress(OSError):
        for assigned in _assigned_addresses():
            if not assigned.netmask:
                continue
            prefix_length = int(ipaddress.ip_address(assigned.netmask)).bit_count()
            network = ipaddress.ip_network((assigned.address, prefix_length), strict=False)
            if prefix_length < network.max_prefixlen and not network.is_loopback:
                cidrs.append(str(network))
    if address and not network_of(address, cidrs):
        on_link = [route.network for route in interfaces.subnets(root)]
        on_link.sort(key=lambda subnet: subnet.prefixlen, reverse=True)  # the smallest first
        cidrs += [str(subnet) for subnet in on_link if not subnet.is_link_local and not subnet.is_multicast]
    return tuple(dict.fromkeys(cidrs))


def report(root: Path, address: str) -> Facts:
    """Return the facts for the node status. `address` is the host's advertise address."""
    return Facts(
        hostname=socket.gethostname(),
        machine_id=text_or_empty(root / "etc/machine-id").strip(),
        address=address,
        # The order matters, because a long list is cut. IPVS assigns each Service's address to the host.
        addresses=interfaces.lasting_first(addresses(), address, root),
        product_uuid=text_or_empty(root / "sys/class/dmi/id/product_uuid").strip(),
        os=os_release(root).get("PRETTY_NAME", ""),
        kernel=platform.release(),
        architecture=platform.machine(),
        cpus=len(os.sched_getaffinity(0)),
        memory=memory(root),
        cgroup_version=cgroup_version(root),
        time=time.time(),
        cri_socket=containerd_config.locations(root).socket,
        networks=networks(root, address),
    )
