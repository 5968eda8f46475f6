"""containerd, runc and the CNI plugins for the lab's bundles, from Debian packages.

The chosen packages need only glibc 2.34 and libseccomp, so they run on a minimal bookworm, trixie or forky host.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.lab import artifacts, debian
from tests.lab.shell import run

CONTAINERD_BINARIES = ("containerd", "containerd-shim-runc-v2", "ctr")
CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")


class RuntimeFile(NamedTuple):
    """A binary for a bundle. `kind` is "runtime" or "cni", and `version` is the upstream version of its package."""

    kind: str
    path: Path
    version: str


def files(version: str) -> Iterator[RuntimeFile]:
    """Yield the binaries for a Kubernetes version. Raises CommandError.

    From v1.34 on, containerd and the plugins (1.9) are from a later suite, so that an upgrade replaces them.
    """
    if artifacts.minor(version) >= 34:
        containerd_suite = "forky"
        plugins_suite = "forky"
    else:
        containerd_suite = "trixie"
        plugins_suite = "bookworm"
    yield from _from_package("runtime", containerd_suite, "containerd", CONTAINERD_BINARIES)
    yield from _from_package("runtime", "bookworm", "runc", ("runc",))
    yield from _from_package("cni", plugins_suite, "containernetworking-plugins", CNI_PLUGINS)


def _from_package(kind: str, suite: str, package: str, names: tuple[str, ...]) -> Iterator[RuntimeFile]:
    debian_version = run("dpkg-deb", "--field", debian.archive(suite, package), "Version")
    upstream_version = re.split(r"[^\d.]", debian_version)[0]
    root = debian.unpacked(suite, package)
    for name in names:
        candidates = [root / directory / name for directory in ("usr/bin", "usr/sbin", "usr/lib/cni")]
        binary = next(path for path in candidates if path.is_file() and not path.is_symlink())
        yield RuntimeFile(kind, binary, upstream_version)
