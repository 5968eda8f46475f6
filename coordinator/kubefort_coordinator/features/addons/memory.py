"""What the last checks have seen of the add-ons, and of Kubefort's own Kubernetes objects."""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort.model.reports.health import Finding

from kubefort_coordinator.features.addons.records import ObjectRef


@dataclass
class CoreObjects:
    """`corefile` is the data of CoreDNS's ConfigMap. `edits` counts the checks that found one of `versions` changed."""

    missing: tuple[ObjectRef, ...] = ()
    versions: dict[ObjectRef, object] = field(default_factory=dict)
    corefile: dict[str, str] = field(default_factory=dict)
    edits: int = 0


@dataclass
class LastCheck:
    """The drift of each add-on that has any."""

    by_addon: dict[str, Finding] = field(default_factory=dict)
