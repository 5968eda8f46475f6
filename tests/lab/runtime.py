"""containerd, runc and the CNI plugins for the lab's bundles, from Debian packages.

The chosen packages need only glibc 2.34 and libseccomp, so they run on a minimal bookworm, trixie or forky host.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from tests.lab import artifacts, debian
from tests.lab.shell import run

CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")


def files(version: str) -> Iterator[tuple[str, Path, str]]:
    """Yield the artifact kind, the file and its version for a Kubernetes version. Raises CommandError.

    From v1.34 on, containerd and the plugins (1.9) are from a later suite, so that an upgrade replaces them.
    """
    new = artifacts.minor(version) >= 34
    packages = (
        ("runtime", "forky" if new else "trixie", "containerd", ("containerd", "containerd-shim-runc-v2", "ctr")),
        ("runtime", "bookworm", "runc", ("runc",)),
        ("cni", "forky" if new else "bookworm", "containernetworking-plugins", CNI_PLUGINS),
    )
    for kind, suite, package, names in packages:
        release = re.split(r"[^\d.]", run("dpkg-deb", "--field", debian.archive(suite, package), "Version"))[0]
        root = debian.unpacked(suite, package)
        for name in names:
            paths = (root / directory / name for directory in ("usr/bin", "usr/sbin", "usr/lib/cni"))
            yield kind, next(path for path in paths if path.is_file() and not path.is_symlink()), release
