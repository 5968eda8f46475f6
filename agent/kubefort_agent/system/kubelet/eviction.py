"""Read the thresholds at which the running kubelet evicts pods (cmd/kubelet/app/server.go, pkg/kubelet/eviction)."""

import contextlib
import functools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kubefort.config import kubectl_yaml
from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import merged, quantity

from kubefort_agent.system import processes, systemd

DEFAULTS = {
    "memory.available": "100Mi",
    "nodefs.available": "10%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "15%",
    "imagefs.inodesFree": "5%",
}

_FLAG_AND_VALUE = re.compile(r" --([\w-]+)[= ]((?!--)\S*)")
_SIGNAL_AND_THRESHOLD = re.compile(r"([\w.]+)<([^,]+)")
"""Matches each part of a value such as "memory.available<100Mi,nodefs.available<10%"."""

Thresholds = Mapping[str, Sequence[str]]
"""Signal → its hard and its soft threshold, as far as it has them."""


def thresholds(root: Path) -> Thresholds:
    """Return the thresholds of the running kubelet, or the defaults if none runs. Reads them once for each start."""
    with contextlib.suppress(OSError, ValueError, KubefortError, IndexError, TypeError, AttributeError):
        return _read_thresholds(root, systemd.invocation("kubelet.service", root))
    return effective({}, {})


@functools.lru_cache(1)
def _read_thresholds(root: Path, invocation: str | None) -> Thresholds:
    """Read the running kubelet's flags and configuration files. `invocation` only serves as a key of the cache."""
    pid = processes.named("kubelet", root)[0]
    command_line = " ".join(processes.command_line(pid, root))
    flags = dict(_FLAG_AND_VALUE.findall(command_line))
    paths = []
    if "config" in flags:
        paths.append(root / flags["config"].lstrip("/"))
    if "config-dir" in flags:
        paths += sorted((root / flags["config-dir"].lstrip("/")).rglob("*.conf"))
    configuration: dict[str, Any] = {}
    for path in paths:
        document = kubectl_yaml.documents(path.read_text())[0]
        configuration = merged(configuration, document)
    return effective(configuration, flags)


def effective(configuration: Mapping[str, Any], flags: Mapping[str, str]) -> Thresholds:
    """Return the thresholds of a kubelet with this KubeletConfiguration and these flags. A flag replaces a field."""
    hard = configuration.get("evictionHard")
    if "eviction-hard" in flags:
        hard = dict(_SIGNAL_AND_THRESHOLD.findall(flags["eviction-hard"]))
    soft = configuration.get("evictionSoft") or {}
    if "eviction-soft" in flags:
        soft = dict(_SIGNAL_AND_THRESHOLD.findall(flags["eviction-soft"]))
    # Any hard threshold replaces all default ones, unless the configuration merges them.
    if hard is None or configuration.get("mergeDefaultEvictionSettings"):
        hard = DEFAULTS | (hard or {})
    by_signal: dict[str, list[str]] = {}
    for table in (hard, soft):
        for signal in table:
            by_signal.setdefault(signal, []).append(str(table[signal]))
    return by_signal


def limit(by_signal: Thresholds, signals: Sequence[str], capacity: int) -> float:
    """Return the free amount below which the first of these signals causes evictions, or 0 if none does."""
    amounts: list[float] = []
    for signal in signals:
        amounts += [_amount(threshold, capacity) for threshold in by_signal.get(signal, ())]
    return max(amounts, default=0.0)


def _amount(threshold: str, capacity: int) -> float:
    """Convert a threshold such as "100Mi" or "10%" to bytes or inodes."""
    number = quantity(threshold.removesuffix("%")) or 0.0
    if not threshold.endswith("%"):
        return number
    return number / 100 * capacity if number < 100 else 0.0  # 100% turns the threshold off
