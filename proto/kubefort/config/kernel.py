"""Validate `sysctls` and `kernelModules`, of the cluster and of its pools."""

import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child
from kubefort.kubeadm.documents import seconds
from kubefort.kubeadm.kubelet import KERNEL_DEFAULTS
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.kernel import sysctl_name, sysctl_parts, sysctl_value

MAX_SYSCTLS = 256
MAX_MODULES = 64
MAX_NAME_LENGTH = 200
MAX_VALUE_LENGTH = 1024

_NAME_PART = re.compile(r"\w[-\w.@]*", re.ASCII)
_MODULE = re.compile(r"\w[-\w]{0,54}", re.ASCII)
_VALUE = re.compile(r"[\t -~]*")

_IS_SECRET = "it is a secret, and every role can read `sysctls`; use a file in /etc/sysctl.d from `files`"  # noqa: S105
_IS_ACTION = "writing it starts an action, and the kernel keeps no value"
_NEVER_SET = {
    "kernel.hostname": "each host has a name of its own",
    "net.ipv4.tcp_fastopen_key": _IS_SECRET,
    "net?ipv6?conf?*?stable_secret": _IS_SECRET,
    "net.ipv[46].route.flush": _IS_ACTION,
    "vm.compact_memory": _IS_ACTION,
    "vm.drop_caches": _IS_ACTION,
    "vm.stat_refresh": _IS_ACTION,
}
"""A pattern of parameters → why they cannot be set to any value."""

_NEVER_ZERO = {
    "fs.inotify.max_user_instances": "the kubelet and containerd watch files",
    "fs.inotify.max_user_watches": "the kubelet and containerd watch files",
    **{
        f"user.max_{kind}_namespaces": "every pod needs such a namespace"
        for kind in ("ipc", "mnt", "net", "pid", "uts")
    },
}


class _ConntrackField(NamedTuple):
    """A field of kubeProxy.conntrack, and whether kube-proxy sets its parameter if the field is omitted."""

    name: str
    is_set_by_default: bool


_CONNTRACK_FIELDS = {
    "net.nf_conntrack_max": _ConntrackField("maxPerCore", is_set_by_default=True),
    "net.netfilter.nf_conntrack_max": _ConntrackField("maxPerCore", is_set_by_default=True),
    "net.netfilter.nf_conntrack_tcp_timeout_established": _ConntrackField(
        "tcpEstablishedTimeout", is_set_by_default=True
    ),
    "net.netfilter.nf_conntrack_tcp_timeout_close_wait": _ConntrackField("tcpCloseWaitTimeout", is_set_by_default=True),
    "net.netfilter.nf_conntrack_tcp_be_liberal": _ConntrackField("tcpBeLiberal", is_set_by_default=False),
    "net.netfilter.nf_conntrack_udp_timeout": _ConntrackField("udpTimeout", is_set_by_default=False),
    "net.netfilter.nf_conntrack_udp_timeout_stream": _ConntrackField("udpStreamTimeout", is_set_by_default=False),
}


class _Requirement(NamedTuple):
    """The only value that a parameter may have, and why."""

    value: str
    reason: str


def errors(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield the invalid names and values, and the values that Kubernetes or Kubefort cannot run with."""
    yield from _sysctl_errors("sysctls", cluster.sysctls, cluster)
    yield from _module_errors("kernelModules", cluster.kernel_modules)
    for index, pool in enumerate(cluster.node_pools):
        yield from _sysctl_errors(f"nodePools[{index}].sysctls", pool.sysctls, cluster)
        yield from _module_errors(f"nodePools[{index}].kernelModules", pool.kernel_modules)


def is_sysctl_name(name: str) -> bool:
    """Return whether `name` can be that of a kernel parameter. Such a name cannot leave /proc/sys."""
    parts = sysctl_parts(name)
    return len(name) <= MAX_NAME_LENGTH and len(parts) > 1 and all(_NAME_PART.fullmatch(part) for part in parts)


def _module_errors(path: str, names: Sequence[str]) -> Iterator[ConfigProblem]:
    if len(names) > MAX_MODULES:
        yield ConfigProblem(path, f"found {len(names)} modules, expected at most {MAX_MODULES}")
        return
    for index, name in enumerate(names):
        if not _MODULE.fullmatch(name):
            message = f"expected the name of a module without options, such as nvme_tcp, found {name!r}"
            yield ConfigProblem(child(path, index), message)


def _sysctl_errors(path: str, sysctls: Mapping[str, str | None], cluster: Cluster) -> Iterator[ConfigProblem]:
    if len(sysctls) > MAX_SYSCTLS:
        yield ConfigProblem(path, f"found {len(sysctls)} parameters, expected at most {MAX_SYSCTLS}")
        return
    first_spellings: dict[str, str] = {}
    for written_name, value in sysctls.items():
        if not is_sysctl_name(written_name):
            message = f"expected the name of a kernel parameter, such as vm.max_map_count, found {written_name!r}"
            yield ConfigProblem(path, message)
            continue
        name = sysctl_name(written_name)
        first_spelling = first_spellings.setdefault(name, written_name)
        if first_spelling != written_name:
            yield ConfigProblem(child(path, written_name), f"is the same parameter as {first_spelling}", at_key=True)
        elif value is not None and (blocker := _value_blocker(name, value, cluster)):
            yield ConfigProblem(child(path, written_name), blocker)


def _value_blocker(name: str, written_value: str, cluster: Cluster) -> str | None:
    """Return why a parameter cannot have this value, or None."""
    if len(written_value) > MAX_VALUE_LENGTH or not _VALUE.fullmatch(written_value):
        return f"expected one line of at most {MAX_VALUE_LENGTH} printable ASCII characters"
    value = sysctl_value(written_value)
    for pattern, reason in _NEVER_SET.items():
        if fnmatchcase(name, pattern):
            return f"cannot be set: {reason}"
    if name in _NEVER_ZERO and re.fullmatch(r"(0[xX])?0+", value):
        return f"cannot be 0: {_NEVER_ZERO[name]}"
    requirement = _requirements(cluster).get(name)
    if requirement is not None and value != requirement.value:
        return f"must be {requirement.value}: {requirement.reason}"
    field = _CONNTRACK_FIELDS.get(name)
    if field is not None and _is_set_by_proxy(field, cluster):
        return f"cannot be set: kube-proxy sets it at each start; set kubeProxy.conntrack.{field.name} instead"
    return None


def _requirements(cluster: Cluster) -> dict[str, _Requirement]:
    """Return the parameters that can have only one value in this cluster."""
    forwards = _Requirement("1", "a node forwards the packets of its pods")
    filters_bridges = _Requirement("1", "Services and network policies must see the packets between pods of one node")
    required = {
        "net.ipv4.ip_forward": forwards,
        "net.ipv4.conf.all.forwarding": forwards,
        "net.ipv4.conf.default.forwarding": forwards,
        "net.bridge.bridge-nf-call-iptables": filters_bridges,
        "net.bridge.bridge-nf-call-ip6tables": filters_bridges,
        "kernel.modules_disabled": _Requirement("0", "kube-proxy and the pod network load modules as they need them"),
    }
    for name, value in KERNEL_DEFAULTS.items():
        reason = "the kubelet sets this value at each start, and with protectKernelDefaults exits if it finds another"
        required[name] = _Requirement(value, reason)
    if any(":" in subnet for subnet in (*cluster.pod_subnets, *cluster.service_subnets)):
        for device in ("all", "default"):
            required[f"net.ipv6.conf.{device}.forwarding"] = forwards
        for device in ("all", "default", "lo"):
            required[f"net.ipv6.conf.{device}.disable_ipv6"] = _Requirement("0", "the cluster uses IPv6")
    mode = proxy_mode(cluster)
    set_by_proxy = _Requirement("1", f"kube-proxy needs this value in the mode {mode}")
    if mode in ("iptables", "ipvs"):
        required["net.ipv4.conf.all.route_localnet"] = set_by_proxy
    if mode == "ipvs":
        for name in ("conntrack", "expire_nodest_conn", "expire_quiescent_template"):
            required[f"net.ipv4.vs.{name}"] = set_by_proxy
    return required


def _is_set_by_proxy(field: _ConntrackField, cluster: Cluster) -> bool:
    """Return whether kube-proxy writes the field's parameter. It leaves the parameter alone if the field is zero."""
    if proxy_mode(cluster) == "none":
        return False
    conntrack = cluster.kube_proxy.get("conntrack")
    value = conntrack.get(field.name) if isinstance(conntrack, dict) else None
    if value is None:
        return field.is_set_by_default
    return bool(seconds(value) if isinstance(value, str) else value)
