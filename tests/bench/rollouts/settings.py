"""The settings that an operator applies, and what each does to a host. This module imports nothing from Kubefort."""

from collections.abc import Iterable
from typing import Any, Literal, NamedTuple

SettingName = Literal[
    "max-pods", "motd", "inotify", "reserved-memory", "reserved-memory-of-workers", "cni-file", "reverse-path-filter"
]
Harm = Literal["kubelet-crashes", "pods-do-not-start", "pods-are-unreachable"]


class Setting(NamedTuple):
    """One entry in cluster.yaml.

    Attributes:
        key: The kubelet's field, the file's path, or the kernel parameter.
        harm: What it does to a worker, or None if it is a good setting.
    """

    section: Literal["kubelet", "files", "sysctls"]
    key: str
    value: object
    harm: Harm | None = None
    harms_control_plane: bool = False


_UNKNOWN_IPAM = '{"cniVersion": "1.0.0", "name": "a", "plugins": [{"type": "bridge", "ipam": {"type": "missing"}}]}'

SETTINGS: dict[SettingName, Setting] = {
    "max-pods": Setting("kubelet", "maxPods", 100),
    "motd": Setting("files", "/etc/motd", "Managed by the platform team\n"),
    "inotify": Setting("sysctls", "fs.inotify.max_user_watches", "1048576"),
    "reserved-memory": Setting(
        "kubelet", "systemReserved", {"memory": "900Gi"}, "kubelet-crashes", harms_control_plane=True
    ),
    "reserved-memory-of-workers": Setting("kubelet", "kubeReserved", {"memory": "96Gi"}, "kubelet-crashes"),
    "cni-file": Setting("files", "/etc/cni/net.d/00-a.conflist", _UNKNOWN_IPAM, "pods-do-not-start"),
    "reverse-path-filter": Setting("sysctls", "net.ipv4.conf.default.rp_filter", "1", "pods-are-unreachable"),
}


def partial_file(names: Iterable[SettingName]) -> dict[str, Any]:
    """Return a cluster.yaml that has only these settings."""
    document: dict[str, Any] = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
    for name in names:
        setting = SETTINGS[name]
        if setting.section == "files":
            document.setdefault("files", []).append({"path": setting.key, "content": setting.value, "allHosts": True})
        else:
            document.setdefault(setting.section, {})[setting.key] = setting.value
    return document


def harm_of(names: Iterable[SettingName], *, is_worker: bool = True) -> Harm | None:
    """Return what these settings do to a host, or None if it works with them."""
    for name in names:
        setting = SETTINGS[name]
        if setting.harm and (is_worker or setting.harms_control_plane):
            return setting.harm
    return None
