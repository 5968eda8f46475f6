"""The catalogue of what agents report: each finding's ID, severity and fixes.

A host sends only an ID, a severity, a message and one parameter, so a command never comes from a host.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from kubefort.model.hosts.status import Check, Severity
from kubefort.model.network import tunnel
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes, by_hand, shell
from kubefort.model.reports.health import Reason
from kubefort.system.paths import ETCD_DATA

CATALOGUE: dict[str, Finding] = {}
_SAFE_IN_SHELL = re.compile(r"[\w/][\w/.:-]*", re.ASCII)


class Finding:
    """An entry of CATALOGUE. Its fixes can contain {host} and {parameter}.

    A finding of the health check has a Reason as its ID, and a `summary` that fits every host.
    """

    def __init__(self, id: str, severity: Severity, *todo: Fix, summary: str = "") -> None:
        self.id = str(id)
        self.severity = severity
        self.fixes = todo
        self.summary = summary
        self.reason = id if isinstance(id, Reason) else Reason.HOST_CHECK_FAILED
        CATALOGUE[self.id] = self

    def check(self, message: str, *, parameter: str = "", severity: Severity | None = None) -> Check:
        """Return what the agent reports. Pass `severity` only if it depends on the evidence."""
        return Check(self.id, severity or self.severity, message, parameter=parameter)

    def fixes_for(self, host: str, parameter: str = "") -> Fixes:
        """Return the fixes for a host. A command whose parameter is not safe in a shell is left to a person."""
        if _SAFE_IN_SHELL.fullmatch(parameter):
            return fixes.filled(self.fixes, host=host, parameter=parameter)
        todo = (replace(fix, kind="by-hand") if "{parameter}" in str(fix) else fix for fix in self.fixes)
        return fixes.filled(todo, host=host, parameter=fixes.UNSAFE_NAME)


def of(check: Check) -> Finding:
    """Return the entry for a warning or a health check. An ID that is not declared is the finding UNDECLARED."""
    return CATALOGUE.get(check.name, UNDECLARED)


def describe(check: Check, host: str, separator: str = "; ") -> str:
    """Format a check for a preflight report. `separator` precedes each line of advice."""
    todo = of(check).fixes_for(host, check.parameter) if check.name in CATALOGUE else ()
    return separator.join((f"[{check.name}] {check.message}", *(check.hint.splitlines() or map(str, todo))))


def _on_host(description: str, *arguments: str, destructive: bool = False) -> Fix:
    return by_hand(description, *arguments, host="{host}", destructive=destructive)


# The agent itself.
_AGENT_LOG = fixes.logs("kubefort-agent", "{host}")
_RESTART_AGENT = fixes.run("systemctl", "restart", "kubefort-agent", host="{host}")
WATCHER_FAILED = Finding("WatcherFailed", "warning", _AGENT_LOG, _RESTART_AGENT)
"""Its parameter is the watcher's name."""
UNDECLARED = Finding(Reason.UNKNOWN_FINDING, "warning", _AGENT_LOG, by_hand("use the same Kubefort version everywhere"))
TIMED_OUT = Finding(
    Reason.UNKNOWN, "warning", shell("uptime; top"), summary="a check timed out, probably because of the load"
)
PREFLIGHT_FAILED = Finding(Reason.PREFLIGHT_FAILED, "error", _on_host("correct the cause; the agent repeats the check"))
"""Stands for the preflight checks without an entry. Each has its advice in Check.hint, and nowhere else."""
CLUSTER_SHUTDOWN = Finding(
    "ClusterShutdown", "error", by_hand("wait until {host} is off, then power it on; if it stays on, reboot it")
)

# CPUs, memory, disks and etcd.
NUM_CPU = Finding("NumCPU", "error", by_hand("add CPUs to {host}"))
MEM = Finding("Mem", "error", by_hand("add memory to {host}"))
_MOUNT = '"$(findmnt -no TARGET --target {parameter})"'
DISK_SPACE = Finding(
    "DiskSpace",
    "warning",
    shell(f"df -h {{parameter}}; du -xh --max-depth=3 {_MOUNT} | sort -h | tail", "free up space, or enlarge the disk"),
    shell(f"du -x --inodes --max-depth=3 {_MOUNT} | sort -n | tail", "if few inodes are free"),
)
FREE_MEMORY = Finding("FreeMemory", "warning", shell("ps -eo rss,comm --sort=-rss | head", "find what uses the memory"))
ETCD_DISK = Finding("EtcdDisk", "warning", shell("iostat -x 5", "etcd needs a dedicated disk or an SSD"))
ETCD_SPACE = Finding(
    "EtcdSpace",
    "warning",
    fixes.kfctl("etcd", "defrag"),
    by_hand("if that does not help, delete unneeded objects or raise quota-backend-bytes in etcd's extraArgs"),
)
ETCD_FOUNDER = Finding("EtcdFounder", "warning", fixes.kfctl("restart", "etcd"))
_DELETE_COPY = _on_host(
    "once the cluster is healthy and has the data you expect", "rm", "-r", f"{ETCD_DATA}/NAME", destructive=True
)
ETCD_OLD_DATA = Finding("EtcdOldData", "warning", _DELETE_COPY)
ETCD_OLD_DATA_LIMIT = Finding("EtcdOldDataLimit", "warning", _DELETE_COPY)
ETCD_DATA_WATCHER = "etcd-data"
"""While this watcher fails, the limit may have been reached."""

# Damage that the agent must leave alone.
_EMPTY_CONTAINERD = fixes.script(
    "systemctl stop kubefort-agent kubelet containerd; "
    "cd {parameter} && mv io.containerd.* $(mktemp -d damaged.XXXX) && systemctl reboot"
)
CONTAINERD_DAMAGED = Finding(
    "ContainerdDamaged",
    "error",
    fixes.run(*_EMPTY_CONTAINERD, when="its users lose all images and containers", host="{host}", destructive=True),
)
DOCKER_DAMAGED = Finding(
    "DockerDamaged",
    "error",
    _on_host(
        "for each damaged file; Docker forgets the networks, volume options, build cache or image names in it",
        *fixes.script("mv FILE FILE.damaged; systemctl restart docker"),
        destructive=True,
    ),
)
_REBOOT = fixes.run("systemctl", "reboot", when="the state is rebuilt when no container runs", host="{host}")
RUNTIME_NEEDS_REBOOT = Finding("RuntimeNeedsReboot", "error", _REBOOT)
IMAGE_DAMAGED = Finding(
    "ImageDamaged",
    "error",
    by_hand("make the image's registry reachable from {host}; the agent tries again by itself"),
    by_hand(
        "if the image needs a pull secret or has no registry, "
        "delete its pods, run `ctr -n k8s.io images rm --sync NAMES` on {host}, and pull or import it again",
        destructive=True,
    ),
)
_STOP_USERS = by_hand(
    "stop the pods on {host} that use the image, or remove what the finding names; the agent repairs it"
)
IMAGE_DAMAGED_IN_USE = Finding("ImageDamagedInUse", "error", _STOP_USERS)
IMAGE_NOT_CHECKED = Finding(
    "ImageNotChecked",
    "warning",
    _on_host(
        "only if its pods have failed since a power loss",
        "ctr",
        "-n",
        "k8s.io",
        "images",
        "rm",
        "NAMES",
        destructive=True,
    ),
)
_REMOVE_USERS = "`docker rm -f CONTAINER` or `docker rmi IMAGE` for what the finding names; the agent does the rest"
DOCKER_IMAGE_DAMAGED = Finding("DockerImageDamaged", "error", _on_host(_REMOVE_USERS, destructive=True))

# Container runtimes.
CRI = Finding("CRI", "warning", fixes.run("systemctl", "enable", "--now", "containerd", host="{host}"))
_DOCTOR = fixes.inspect("kfctl", "doctor", "{host}")
RUNTIME_UNHEALTHY = Finding(
    Reason.RUNTIME_UNHEALTHY, "error", _DOCTOR, summary="the container runtime does not respond"
)
_DUMP = shell("containerd config dump", "shows the effective configuration")
CONTAINERD_CONFIG = Finding(
    Reason.CONTAINERD_CONFIG, "error", _DUMP, summary="containerd's configuration lacks settings that the cluster needs"
)
CONTAINERD_NOT_CHECKED = Finding(
    Reason.CONTAINERD_NOT_CHECKED, "warning", _DUMP, summary="containerd's configuration was not checked"
)
CONTAINERD_DROP_IN = Finding(
    Reason.CONTAINERD_DROP_IN,
    "warning",
    _on_host("move the drop-in's settings into containerd's main configuration file"),
    summary="a drop-in overrides containerd's configuration",
)
_CHOOSE_SOURCE = by_hand("remove the package, or set containerRuntime.source to host or bundle and run `kfctl apply`")
UNUSED_CONTAINERD = Finding("UnusedContainerd", "warning", _CHOOSE_SOURCE)
_RAISE_LIMIT = "add LimitNOFILE=1048576 under [Service], then restart containerd and recreate the pods"
OPEN_FILES = Finding("OpenFiles", "warning", _on_host(_RAISE_LIMIT, "systemctl", "edit", "containerd"))

# Settings of the host's owner.
_REMOUNT = _on_host("also remove noexec from /etc/fstab", *fixes.script(f"mount -o remount,exec {_MOUNT}"))
NO_EXEC = Finding("NoExecMount", "error", _REMOUNT)
_ALLOW = "first write the rules to /etc/fapolicyd/rules.d/25-kubefort.rules, one on each line"
FAPOLICYD = Finding("Fapolicyd", "error", _on_host(_ALLOW, "fagenrules", "--load"))
SYSCTL_OVERRIDE = Finding("SysctlOverride", "warning", _on_host("remove that line from {parameter}"))
SETTING_OVERRIDE = Finding(
    "SettingOverride",
    "warning",
    shell("systemctl cat {parameter}", "lists the drop-ins and environment files"),
    _on_host("remove the other value and restart {parameter}, or make cluster.yaml agree with it"),
)
DUPLICATE_MANIFEST = Finding(
    Reason.DUPLICATE_MANIFEST,
    "warning",
    _on_host("move the file out of /etc/kubernetes/manifests; the pod may then restart"),
    summary="a second file defines a static pod of the cluster",
)

# DNS and Services.
_FIREWALL = shell("ip route; nft list ruleset", "check the routes to pods, and the firewall")
_DNS = (fixes.system_pods("kube-dns"), fixes.inspect(*fixes.KUBECTL_SYSTEM, "logs", "-l", "k8s-app=kube-dns"))
_PROXY = fixes.system_pods("kube-proxy")
DNS_TIMEOUT = Finding(Reason.DNS_TIMEOUT, "error", *_DNS, _FIREWALL, summary="cluster DNS does not respond")
DNS_FAILED = Finding(Reason.DNS_FAILED, "error", *_DNS, summary="cluster DNS lookups fail")
LOCAL_DNS_FAILED = Finding(
    Reason.LOCAL_DNS_FAILED,
    "error",
    fixes.system_pods(shows="install or repair the node-local DNS cache"),
    summary="the DNS server in kubelet's clusterDNS setting fails",
)
POD_NAME_SERVERS = Finding(
    "PodNameServers",
    "warning",
    by_hand("set kubelet.resolvConf in cluster.yaml to a file with servers that pods can reach, and apply the change"),
    _on_host("let the resolver serve pods at {parameter}"),
)
SERVICE_UNREACHABLE = Finding(
    Reason.SERVICE_UNREACHABLE, "error", _PROXY, _FIREWALL, summary="the kubernetes Service does not respond"
)
PROXY_UNHEALTHY = Finding(
    Reason.PROXY_UNHEALTHY,
    "error",
    _PROXY,
    by_hand("read the pod's logs, or delete it"),
    summary="kube-proxy is unhealthy",
)
NO_SERVICE_ROUTE = Finding(
    Reason.NO_SERVICE_ROUTE,
    "warning",
    shell("ip route", "add a default route, or a route to the service subnet"),
    summary="cluster DNS and Services were not checked: no route to the service subnet",
)
ADDRESSES_NOT_SERVED = Finding("ServiceAddressesNotServed", "warning", fixes.logs("kubefort-vip", "{host}"))
ADDRESSES_DEGRADED = Finding("ServiceAddressesDegraded", "warning", fixes.logs("kubefort-vip", "{host}"))
_ALLOW_VRRP = by_hand("check that those hosts are up, in the network of {host}, and that IP protocol 112 is allowed")
ADDRESS_PEERS_SILENT = Finding("ServiceAddressPeersSilent", "warning", _ALLOW_VRRP)

# The network between hosts.
TUNNEL_BLOCKED = Finding(
    Reason.TUNNEL_BLOCKED,
    "error",
    by_hand(f"allow UDP port {tunnel.PORT} between all hosts, both ways, on routers and in host firewalls"),
    fixes.inspect("kfctl", "nodes", shows="a paused or disconnected host does not accept the tunnel from new hosts"),
    summary="the tunnel to pods on other subnets is blocked",
)
TUNNEL_MTU = Finding(
    Reason.TUNNEL_MTU,
    "error",
    by_hand("raise the MTU of the links between the subnets, or lower that of the hosts' interfaces to match"),
    summary="the MTU between the subnets is too small for the tunnel",
)
TUNNEL_NOT_CHECKED = Finding(
    Reason.TUNNEL_NOT_CHECKED,
    "warning",
    _on_host("ping the hosts on other subnets; check the routes and the firewalls between the subnets"),
    summary="the tunnel to pods on other subnets could not be checked",
)
