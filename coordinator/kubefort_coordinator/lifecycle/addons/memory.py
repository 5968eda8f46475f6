"""What the last checks have seen of the add-ons, and of Kubefort's own Kubernetes objects."""

from dataclasses import dataclass, field

from kubefort.model.reports.health import Finding

from kubefort_coordinator.lifecycle.addons.records import ObjectRef


@dataclass
class CoreObjects:
    """What the checks have seen of the objects of kube-proxy and CoreDNS, and of kubeadm's RBAC rules.

    Attributes:
        missing: The objects that the cluster once had, and that no longer exist.
        versions: The generation of each object, or else its resourceVersion.
        corefile: The data of CoreDNS's ConfigMap, with which it is put back if it is deleted.
        edits: The number of checks that found one of `versions` changed.
    """

    missing: tuple[ObjectRef, ...] = ()
    versions: dict[ObjectRef, object] = field(default_factory=dict)
    corefile: dict[str, str] = field(default_factory=dict)
    edits: int = 0


@dataclass
class LastCheck:
    """The finding about each add-on that differed from its record in the last check, by the add-on's name."""

    by_addon: dict[str, Finding] = field(default_factory=dict)
