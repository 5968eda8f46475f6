"""Kubernetes versions, and the differences in kubeadm's behaviour between minor versions.

Each row of ROWS applies from its version until a later row overrides it. A minor version newer than NEWEST is accepted
(`VersionRules.beyond_table`) and uses the newest rules. The sources are kubeadm's output for 1.29 to 1.36
(tests/parity), and the cited Kubernetes pull requests for the other versions. By its release notes, 1.38 needs no row
here, but it has entries in the module removed_flags.
"""

import re
from dataclasses import dataclass, replace

from kubefort.errors import InvalidInput

OLDEST = 29
NEWEST = 38
DEFAULT = "v1.36"
"""The minor version that `kfctl init` downloads: the newest that a cluster has ever run in the lab.

A later one gets a warning that it has never run. The support matrix says which versions ran on this release.
"""
PATCHES = {
    29: 14,
    30: 14,
    31: 14,
    32: 13,
    33: 13,
    34: 13,
    35: 12,
    36: 8,
    37: 4,
    38: 0,
}
"""Minor version → its newest known patch, for use offline.

The numbers come from public release notes, and are not confirmed by a download. Online, the download site is asked.
"""
ETCD_PATCHES = {5: 37, 6: 18, 7: 5}
"""Minor version of etcd 3 → its newest known patch, which new bundles have. kubeadm's patch lags by months.

docs/reference/package.md says where each version was confirmed.
"""
CRICTL_PATCHES = {30: 1, 31: 1}
"""Minor version → the newest patch of crictl, if that is not 0. crictl has the minor versions of Kubernetes."""

CLUSTER_ADMINS = "kubeadm:cluster-admins"
"""The group of admin.conf, and the name of the ClusterRoleBinding that gives the group its rights."""
ROLE_KEY = "node-role.kubernetes.io/control-plane"
"""The key of the label and the taint of a control-plane node."""
FORMER_ROLE_KEY = "node-role.kubernetes.io/master"
"""Kubefort never sets this key, but the nodes and pods of an adopted cluster can still have it."""
NO_BALANCERS = "node.kubernetes.io/exclude-from-external-load-balancers"

_VERSION = re.compile(
    r"v?(?P<major>[0-9]{1,9})\.(?P<minor>[0-9]{1,9})\.(?P<patch>[0-9]{1,9})(?P<suffix>[-+][0-9A-Za-z.+-]{1,100})?"
)


@dataclass(frozen=True, order=True)
class Version:
    """A Kubernetes 1.x version; `suffix` is like -rc.1, with its dash."""

    minor: int
    patch: int
    suffix: str = ""

    def __str__(self) -> str:
        return f"v1.{self.minor}.{self.patch}{self.suffix}"


def is_version(text: str) -> bool:
    """Return whether text has the form of a version, supported or not. Such text is safe as a file name."""
    return _VERSION.fullmatch(text) is not None


def parse(text: str) -> Version:
    """Parse a version such as v1.36.7 or v1.37.0-rc.1. Raises InvalidInput."""
    match = _VERSION.fullmatch(text)
    if match is None or match["major"] != "1":
        raise InvalidInput(f"{text!r} is not a Kubernetes version", "use a version such as v1.36.7")
    if reason := not_supported(text):
        hint = f"use v1.{OLDEST} or newer, such as {DEFAULT}; to adopt an older cluster, upgrade it with kubeadm first"
        raise InvalidInput(reason, hint)
    return Version(int(match["minor"]), int(match["patch"]), match["suffix"] or "")


def not_supported(text: str) -> str | None:
    """Return why a version such as v1.28.15 is too old. Return None for a supported one, and for any other text."""
    match = _VERSION.fullmatch(text)
    if match is None or match["major"] != "1" or int(match["minor"]) >= OLDEST:
        return None
    return f"Kubernetes {text} is older than v1.{OLDEST}, the oldest version that Kubefort supports"


def minor_only(text: str) -> int | None:
    """Return 36 for v1.36 or 1.36, and None for any other form. Raises InvalidInput if the version is too old."""
    match = re.fullmatch(r"v?1\.([1-9][0-9]{0,2})", text)
    if match is None:
        return None
    return parse(f"v1.{match[1]}.0").minor


def pinned(text: str) -> str:
    """Return the newest known patch of a minor version, or its first if none is known. Return other text as it is."""
    minor = minor_only(text)
    return text if minor is None else f"v1.{minor}.{PATCHES.get(minor, 0)}"


def newest_etcd(release: str) -> str:
    """Return the newest known patch of the minor version of an etcd release such as 3.6.8. It is never an older one."""
    match = re.fullmatch(r"3\.([0-9]{1,9})\.([0-9]{1,9})", release)
    if match is None:
        return release
    minor = int(match[1])
    patch = max(int(match[2]), ETCD_PATCHES.get(minor, 0))
    return f"3.{minor}.{patch}"


def crictl_release(minor: int) -> str:
    """Return the release of crictl, such as 1.36.0, for a minor version of Kubernetes."""
    return f"1.{minor}.{CRICTL_PATCHES.get(minor, 0)}"


@dataclass(frozen=True)
class VersionRules:
    """The version-dependent behaviour, using kubeadm's terms. The defaults are those of OLDEST."""

    minor: int
    beyond_table: bool

    apiserver_kubelet_client_organization: str = CLUSTER_ADMINS
    """The organization (O) in the subject of that certificate, or "" for none."""

    # static pods
    named_probe_ports: bool = False
    etcd_flags: tuple[tuple[str, str], ...] = (
        ("experimental-initial-corrupt-check", "true"),
        ("experimental-watch-progress-notify-interval", "5s"),
        ("snapshot-count", "10000"),
    )
    etcd_liveness_path: str = "/health?exclude=NOSPACE&serializable=true"
    etcd_startup_path: str = "/health?serializable=false"
    etcd_readiness_path: str = ""
    scheduler_liveness_path: str = "/healthz"
    scheduler_readiness_path: str = ""
    flexvolume_mount: bool = True

    # kubelet
    pod_infra_image_flag: bool = True
    runtime_endpoint_in_config: bool = False
    """containerRuntimeEndpoint is set in config.yaml instead of by a flag, and instance-config.yaml is written."""
    fail_cgroup_v1: bool = False
    """kubelet supports failCgroupV1, which must be false on a host with cgroup v1."""

    # The releases that a bundle gets (containerd's RELEASES.md). docs/reference/package.md says where each version
    # was confirmed, and a test keeps that table complete.
    containerd: str = "1.7.36"
    runc: str = "1.4.5"
    cni_plugins: str = "1.10.0"
    helm: str = "3.16.4"
    """Helm supports the Kubernetes version that it was built for and the three before (helm.sh, "Version skew")."""

    # nodes and objects
    kube_proxy_mode: str = ""
    """The default `mode` in kube-proxy's configuration."""
    cri_socket_annotation: bool = True
    config_api: str = "kubeadm.k8s.io/v1beta3"


ROWS: tuple[tuple[tuple[int, int], dict[str, object]], ...] = (
    ((30, 0), {"containerd": "2.0.15"}),
    (
        (31, 0),
        {
            "etcd_liveness_path": "/livez",  # kubernetes#124465
            "etcd_startup_path": "/readyz",
            "etcd_readiness_path": "/readyz",
            "config_api": "kubeadm.k8s.io/v1beta4",
            "fail_cgroup_v1": True,
            "helm": "3.19.5",
        },
    ),
    ((32, 0), {"scheduler_liveness_path": "/livez", "scheduler_readiness_path": "/readyz"}),  # kubernetes#126945
    ((33, 0), {"containerd": "2.3.9", "runc": "1.5.4"}),  # this containerd is released with runc 1.5
    (
        (34, 0),
        {
            "named_probe_ports": True,  # kubernetes#132776
            "etcd_flags": (
                ("feature-gates", "InitialCorruptCheck=true"),
                ("snapshot-count", "10000"),
                ("watch-progress-notify-interval", "5s"),
            ),
            "runtime_endpoint_in_config": True,  # NodeLocalCRISocket is beta, kubeadm#3042
            "cri_socket_annotation": False,
        },
    ),
    ((35, 0), {"pod_infra_image_flag": False, "helm": "4.3.3"}),
    # kubernetes#138957 (1.37) was backported to 1.36.1 and a late 1.35 patch. The binding also works for 1.36.0.
    ((35, 5), {"apiserver_kubelet_client_organization": ""}),
    ((36, 0), {"flexvolume_mount": False}),
    ((37, 0), {"kube_proxy_mode": "iptables"}),  # kubernetes#139777: kube-proxy's own default will become nftables
)


def rules(version: Version) -> VersionRules:
    """Return the rules for a version."""
    result = VersionRules(version.minor, beyond_table=version.minor > NEWEST)
    for since, changes in ROWS:
        if since <= (version.minor, version.patch):
            result = replace(result, **changes)  # type: ignore[arg-type]
    return result


def image_version(reference: str) -> tuple[int, int, int] | None:
    """Return (3, 5, 16) for registry.k8s.io/etcd:3.5.16-0, or None if the reference has no such tag."""
    without_digest = reference.partition("@")[0]
    name_and_tag = without_digest.rpartition("/")[2]
    tag = re.search(r":v?([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", name_and_tag)
    if tag is None:
        return None
    return int(tag[1]), int(tag[2]), int(tag[3])


def etcd_rules(table: VersionRules, image: str) -> VersionRules:
    """Return `table` with etcd flags and probe paths that the etcd in `image` supports.

    A bundle may hold another etcd than kubeadm's. etcd 3.6 (Kubernetes 1.34) replaced the --experimental-* flags;
    /livez and /readyz exist since 3.5.11 and 3.4.29 (etcd's changelogs).
    """
    etcd_version = image_version(image)
    if etcd_version is None:
        return table

    etcd_has_new_flags = etcd_version >= (3, 6, 0)
    table_has_new_flags = table.minor >= 34
    if etcd_has_new_flags != table_has_new_flags:
        matching_kubernetes = Version(34, 0) if etcd_has_new_flags else Version(33, 0)
        table = replace(table, etcd_flags=rules(matching_kubernetes).etcd_flags)

    etcd_lacks_readyz = etcd_version < (3, 4, 29) or (3, 5, 0) <= etcd_version < (3, 5, 11)
    if table.etcd_readiness_path and etcd_lacks_readyz:
        before_readyz = rules(Version(30, 0))
        table = replace(
            table,
            etcd_liveness_path=before_readyz.etcd_liveness_path,
            etcd_startup_path=before_readyz.etcd_startup_path,
            etcd_readiness_path=before_readyz.etcd_readiness_path,
        )
    return table
