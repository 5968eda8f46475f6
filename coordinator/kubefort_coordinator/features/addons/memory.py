"""What the last check has seen of Kubefort's own Kubernetes objects. Kept in memory only; see cluster/addons/core."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort_coordinator.features.addons.records import ObjectRef


@dataclass
class CoreObjects:
    """`corefile` is the data of CoreDNS's ConfigMap. `edits` counts the checks that found one of `versions` changed."""

    missing: tuple[ObjectRef, ...] = ()
    versions: dict[ObjectRef, object] = field(default_factory=dict)
    corefile: dict[str, str] = field(default_factory=dict)
    edits: int = 0
