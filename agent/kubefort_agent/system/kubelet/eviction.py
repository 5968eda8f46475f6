"""Read the thresholds at which the running kubelet evicts pods (cmd/kubelet/app/server.go, pkg/kubelet/eviction)."""

from __future__ import annotations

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

Thresholds = Mapping[str, Sequence[str]]
"""Signal → its hard and its soft threshold, as far as it has them."""


def thresholds(root: Path) -> Thresholds:
    """Return the thresholds of the running kubelet, or the defaults if none runs. Reads them once for each start."""
    with contextlib.suppress(OSError, ValueError, KubefortError, IndexError, TypeError, AttributeError):
        return _of_run(root, systemd.invocation("kubelet.service", root))
    return effective({}, {})


@functools.lru_cache(1)
def _of_run(root: Path, invocation: str) -> Thresholds:
    words = " ".join(processes.command_line(processes.named("kubelet", root)[0], root))
    flags = dict(re.findall(r" --([\w-]+)[= ]((?!--)\S*)", words))
    paths = [root / flags["config"].lstrip("/")] if "config" in flags else []
    paths += sorted((root / flags["config-dir"].lstrip("/")).rglob("*.conf")) if "config-dir" in flags else []
    documents = (kubectl_yaml.documents(path.read_text())[0] for path in paths)
    return effective(functools.reduce(merged, documents, {}), flags)


def effective(configuration: Mapping[str, Any], flags: Mapping[str, str]) -> Thresholds:
    """A flag replaces a field. Any hard threshold replaces all default ones, unless the configuration merges them."""
    hard, soft = (
        dict(re.findall(r"([\w.]+)<([^,]+)", flags[flag])) if flag in flags else configuration.get(field)
        for flag, field in (("eviction-hard", "evictionHard"), ("eviction-soft", "evictionSoft"))
    )
    if hard is None or configuration.get("mergeDefaultEvictionSettings"):
        hard = DEFAULTS | (hard or {})
    both = (hard, soft or {})
    return {signal: [str(each[signal]) for each in both if signal in each] for signal in {*both[0], *both[1]}}


def limit(found: Thresholds, signals: Sequence[str], capacity: int) -> float:
    """Return the free amount below which the first of these signals causes evictions, or 0 if none does."""

    def amount(text: str) -> float:
        share = quantity(text.removesuffix("%")) or 0.0
        return (share / 100 * capacity if share < 100 else 0.0) if text.endswith("%") else share  # 100% turns it off

    return max((amount(text) for signal in signals for text in found.get(signal, ())), default=0.0)
