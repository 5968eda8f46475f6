"""The parts of a container runtime, and the containerd versions that work with each Kubernetes version."""

from __future__ import annotations

import re
from collections.abc import Iterable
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
    (38, (2, 0)),  # the kubelet asks the runtime for the cgroup driver, with no fallback (enhancements#6087)
)
"""(Kubernetes minor version, the oldest containerd that works from that version on)."""


def numbers(version: str) -> tuple[int, ...]:
    """Return (1, 7, 24) for a version such as v1.7.24 or 1.7.24~ds1, or () if the text is not a version."""
    found = re.match(r"v?(\d+)\.(\d+)\.(\d+)", version)
    return tuple(map(int, found.groups())) if found else ()


def unmet_requirement(kubernetes: Version, containerd: str) -> str:
    """Return the containerd versions that `kubernetes` needs, or "" if `containerd` is one of them or is unknown."""
    found = numbers(containerd)
    oldest = max(version for minor, version in OLDEST_CONTAINERD if minor <= kubernetes.minor)
    return f"{oldest[0]}.{oldest[1]} or newer" if found and found < oldest else ""


def artifacts_of(part: Part, artifacts: Iterable[Artifact]) -> tuple[Artifact, ...]:
    """Return the artifacts of a part, or () if a required one is missing. The part's main binary is the first."""
    found = {
        artifact.name: artifact for artifact in artifacts if artifact.kind == ("cni" if part == "cni" else "runtime")
    }
    required = BINARIES.get(part, CNI_PLUGINS)
    if not found.keys() >= set(required):
        return ()
    return tuple(found.values()) if part == "cni" else tuple(found[name] for name in required)


def version_of(part: Part, artifacts: Iterable[Artifact]) -> str:
    """Return the version of a part, such as "2.1.4", or "" if the artifacts do not include the part."""
    return next((each.version.removeprefix("v") for each in artifacts_of(part, artifacts)), "")
