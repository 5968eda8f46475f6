"""The parts of a container runtime, and the containerd versions that work with each Kubernetes version."""

import re
from collections.abc import Iterable, Sequence
from typing import Literal

from kubefort.model.hosts.spec import Artifact
from kubefort.model.versions import OLDEST, Version

Part = Literal["containerd", "runc", "cni"]
"""Each part of a host's runtime comes either from the host or from the bundle, independently of the other parts."""

PARTS: tuple[Part, ...] = ("containerd", "runc", "cni")
TITLES: dict[Part, str] = {"containerd": "containerd", "runc": "runc", "cni": "CNI plugins"}
BINARIES: dict[Part, tuple[str, ...]] = {
    "containerd": ("containerd", "containerd-shim-runc-v2", "ctr"),
    "runc": ("runc",),
}
CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")
"""The plugins that the routed pod network uses. Most other pod networks need some of them."""

OLDEST_CONTAINERD: tuple[tuple[int, tuple[int, int]], ...] = (
    (OLDEST, (1, 6)),  # the kubelet uses only CRI v1 (kubernetes#110618; containerd, RELEASES.md)
    (
        39,
        (2, 0),
    ),  # as planned, the kubelet asks the runtime for the cgroup driver, with no fallback (kubernetes#144484)
)
"""(Kubernetes minor version, the oldest containerd that works from that version on)."""


def numbers(version: str) -> tuple[int, ...]:
    """Return (1, 7, 24) for a version such as v1.7.24 or 1.7.24~ds1, or () if the text is not a version."""
    match = re.match(r"v?(\d+)\.(\d+)\.(\d+)", version)
    return tuple(map(int, match.groups())) if match else ()


def has_change(version: str, first_releases: Sequence[str]) -> bool:
    """Return whether `version` has a change that was backported to some minor versions. An unknown version has not.

    `first_releases` has the first patch with the change of each such minor version. All later minor versions have it.
    """
    version_numbers = numbers(version)
    firsts = [numbers(release) for release in first_releases]
    is_backported = any(version_numbers[:2] == first[:2] and version_numbers >= first for first in firsts)
    return is_backported or version_numbers >= max(firsts)


def unmet_requirement(kubernetes: Version, containerd: str) -> str | None:
    """Return the containerd versions that `kubernetes` needs, or None if `containerd` is one of them or is unknown."""
    containerd_numbers = numbers(containerd)
    oldest = max(version for since_minor, version in OLDEST_CONTAINERD if since_minor <= kubernetes.minor)
    if not containerd_numbers or containerd_numbers >= oldest:
        return None
    major, minor = oldest
    return f"{major}.{minor} or newer"


def artifacts_of(part: Part, artifacts: Iterable[Artifact]) -> tuple[Artifact, ...]:
    """Return the artifacts of a part, or () if a required one is missing. The part's main binary is the first."""
    kind = "cni" if part == "cni" else "runtime"
    required_names = CNI_PLUGINS if part == "cni" else BINARIES[part]
    by_name = {artifact.name: artifact for artifact in artifacts if artifact.kind == kind}
    if any(name not in by_name for name in required_names):
        return ()
    if part == "cni":  # this includes the plugins that are not required
        return tuple(by_name.values())
    return tuple(by_name[name] for name in required_names)


def version_of(part: Part, artifacts: Iterable[Artifact]) -> str:
    """Return the version of a part, such as "2.1.4", or "" if the artifacts do not include the part."""
    part_artifacts = artifacts_of(part, artifacts)
    if not part_artifacts:
        return ""
    return part_artifacts[0].version.removeprefix("v")
