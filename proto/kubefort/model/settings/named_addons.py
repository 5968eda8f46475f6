"""The add-ons that need only a name in cluster.yaml: upstream's releases, with the values that suit Kubefort. No I/O.

The cluster's settings hold such an entry with its version, so a new version in KNOWN takes effect only through
`kfctl apply`, whose plan shows it. New `defaults` take effect with the next change of the add-on.

docs/reference/package.md says where each version was confirmed.
"""

from collections.abc import Iterable

from msgspec.structs import asdict, replace

from kubefort.model.settings.addons import Addon, Chart

METRICS_SERVER = "metrics-server"
LOCAL_PATH = "local-path"
LOCAL_PATH_DIRECTORY = "/var/lib/local-path"
ENFORCER = "kube-network-policies"
BASIC = (METRICS_SERVER, LOCAL_PATH)
"""What `kfctl init --basic-addons` installs."""

RETRY = "kfctl config view >current.yaml && kfctl apply -f current.yaml"
"""The command that finishes the installation of add-ons, with or without a cluster.yaml."""


class NamedAddon(Addon, frozen=True):
    """An entry that has only a name, with its source. It is never stored.

    Attributes:
        url: The manifest, if there is no chart. In KNOWN, `{}` stands for the version.
        defaults: The values over which the operator's are merged.
        arguments: The value `args`, which follows from the cluster's settings.
        modules: The kernel modules that every host needs.
    """

    url: str = ""
    defaults: dict[str, object] = {}
    arguments: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()

    @property
    def source(self) -> str:
        return super().source if self.chart else f"manifest {self.version}"

    @property
    def artifact_name(self) -> str:
        return super().artifact_name or f"{self.name}-{self.version.removeprefix('v')}-{self.sha256[:16]}"

    @property
    def base_values(self) -> dict[str, object]:
        values = dict(self.defaults)
        if self.arguments:
            values["args"] = self.arguments
        return values


_CONTROL_PLANE_TOLERATIONS = [
    {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists", "effect": "NoSchedule"}
]
"""These let an add-on run in a cluster without workers."""
_BUSYBOX = "docker.io/library/busybox"
_BUSYBOX_TAG = "1.37.0"
KNOWN = {
    METRICS_SERVER: NamedAddon(
        METRICS_SERVER,
        chart=Chart(repository="https://kubernetes-sigs.github.io/metrics-server", name="metrics-server"),
        version="3.14.0",
        defaults={
            "tolerations": _CONTROL_PLANE_TOLERATIONS,
            # Its emptyDir, which holds a certificate that it generates, would stop every scheduled reboot.
            "podAnnotations": {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"},
        },
    ),
    LOCAL_PATH: NamedAddon(
        LOCAL_PATH,
        chart=Chart(repository="oci://ghcr.io/rancher/local-path-provisioner/charts", name="local-path-provisioner"),
        version="0.0.39",
        defaults={
            # With SELinux, files have the categories of the pod that made them. The runtime relabels a `local` volume
            # for the next pod, but never a hostPath volume, which is the chart's default.
            "storageClass": {"name": LOCAL_PATH, "defaultClass": True, "defaultVolumeType": "local"},
            "nodePathMap": [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": [LOCAL_PATH_DIRECTORY]}],
            "helperImage": {"repository": _BUSYBOX, "tag": _BUSYBOX_TAG},
            "tolerations": _CONTROL_PLANE_TOLERATIONS,
        },
        images=(f"{_BUSYBOX}:{_BUSYBOX_TAG}",),  # only a ConfigMap names the helper pod's image
    ),
    ENFORCER: NamedAddon(
        ENFORCER,
        url="https://raw.githubusercontent.com/kubernetes-sigs/kube-network-policies/{}/install.yaml",
        version="v1.2.0",
        sha256="640ec607b1251094106e417c426bc9c03063b79180eacfb18f22df5728176063",
        modules=("nft_queue", "nfnetlink_queue"),
    ),
}


def definition_of(addon: Addon) -> NamedAddon | None:
    """Return what an entry's name stands for, or None if the name is unknown or the entry has a source of its own."""
    if addon.manifests or addon.chart:
        return None
    return KNOWN.get(addon.name)


def pinned(addon: Addon) -> Addon:
    """Return an entry as the cluster stores it: with the version and the namespace that its name stands for."""
    definition = definition_of(addon)
    if definition is None:
        return addon
    # `profile: cis` exempts kube-system from Pod Security admission.
    namespace = "kube-system" if addon.namespace == "default" else addon.namespace
    version = addon.version or definition.version
    return replace(addon, namespace=namespace, version=version, sha256=addon.sha256 or definition.sha256)


def resolve(addon: Addon, *, self_signed_kubelets: bool, has_network: bool) -> Addon:
    """Return an entry with the chart or URL that its name stands for. Any other entry is returned as it is.

    Without `has_network`, the add-on's pods may not be able to start yet, so its installation does not wait for them.
    """
    definition = definition_of(addon)
    if definition is None:
        return addon
    addon = pinned(addon)
    chart = replace(definition.chart, version=addon.version) if definition.chart else None
    skips_kubelet_verification = self_signed_kubelets and addon.name == METRICS_SERVER
    with_operators_fields = replace(definition, **asdict(addon))
    return replace(
        with_operators_fields,
        chart=chart,
        url=definition.url.format(f"v{addon.version.removeprefix('v')}"),
        wait=addon.wait and has_network,
        images=(*definition.images, *addon.images),
        arguments=("--kubelet-insecure-tls",) if skips_kubelet_verification else (),
    )


def modules(addons: Iterable[Addon]) -> tuple[str, ...]:
    """Return the kernel modules that these entries of `addons` need on every host."""
    names: list[str] = []
    for addon in addons:
        if definition := definition_of(addon):
            names += definition.modules
    return tuple(names)


def is_enforcer(addon: Addon) -> bool:
    """Return whether a resolved add-on is the NetworkPolicy enforcer, chosen by its name."""
    return isinstance(addon, NamedAddon) and addon.name == ENFORCER
