"""Build lab host images with mmdebstrap: Debian with systemd, containerd and Docker."""

from __future__ import annotations

import hashlib
import platform
import shutil
from pathlib import Path

from tests.lab.debian import KEYRING, MIRROR
from tests.lab.paths import cache, locked
from tests.lab.shell import pipe, run, run_coded, step

RECIPE = Path(__file__).parent / "recipe"
SUITES = ("trixie", "bookworm")
BASE = ("ca-certificates", "systemd", "systemd-sysv", "dbus", "udev", "kmod", "procps", "netbase", "libpam-systemd")
PACKAGES = (
    *("iproute2", "iptables", "nftables", "ethtool", "socat", "conntrack", "iputils-ping", "iputils-arping", "tcpdump"),
    *(
        "python3",
        "python3-venv",
        "e2fsprogs",
        "curl",
        "openssl",
        "faketime",
        "busybox-static",
        "psmisc",
        "less",
        "zstd",
    ),
    *("containerd", "runc", "docker.io", "containernetworking-plugins", "haproxy", "nginx-light"),
    *("etcd-server", "etcd-client", "bash-completion", "bird2", "iperf3"),
)
ONLY_IN = {"trixie": ("docker-cli",), "bookworm": ()}
BUILD_OPTIONS = ("force-unsafe-io", *(f"path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man")))


def tag(suite: str) -> str:
    """Return the image's name. Its tag is a hash of all inputs."""
    parts = [suite, MIRROR, platform.machine(), *BASE, *PACKAGES, *ONLY_IN[suite]]
    parts += [path.read_text() for path in sorted(RECIPE.iterdir())]
    return f"kubefort-lab/{suite}:{hashlib.sha256(chr(0).join(parts).encode()).hexdigest()[:12]}"


def ensure(suite: str) -> str:
    """Return the name of the image of `suite`, building it first if needed (1 to 3 minutes)."""
    if suite not in SUITES:
        raise ValueError(f"unknown suite {suite!r}; choose one of {', '.join(SUITES)}")
    name = tag(suite)
    with locked(f"image-{suite}"):
        if run_coded("docker", "image", "inspect", name, check=False, timeout=60)[0] != 0:
            with step(f"building the {suite} host image (once)"):
                _build(suite, name)
    return name


def _build(suite: str, name: str) -> None:
    root = cache() / f"build-{suite}"
    _remove(root)
    run(
        *("mmdebstrap", "--variant=apt", f"--keyring={KEYRING}", "--aptopt=Acquire::Retries 3"),
        f"--include={','.join((*BASE, *PACKAGES, *ONLY_IN[suite]))}",
        *(f"--dpkgopt={option}" for option in BUILD_OPTIONS),
        *(suite, root, f"deb {MIRROR} {suite} main"),
        timeout=1800,
    )
    shutil.copytree(RECIPE, root / "lab")
    run("chroot", root, "/bin/sh", "/lab/build", timeout=300)
    change = ["--change", 'ENTRYPOINT ["/usr/sbin/lab-entry"]', "--change", "ENV container=docker"]
    partial = f"{name}-half"
    pipe(["tar", "-C", root, "-c", "."], ["docker", "import", *change, "-", partial], timeout=600)
    run("docker", "tag", partial, name)
    run("docker", "rmi", partial)
    _remove_older(suite, name)
    _remove(root)


def _remove(root: Path) -> None:
    for point in ("proc", "sys", "dev/pts", "dev/shm", "dev"):
        run_coded("umount", "-l", root / point, check=False)
    if root.exists():
        run("rm", "-rf", "--one-file-system", root, timeout=300)


def _remove_older(suite: str, name: str) -> None:
    for other in run("docker", "images", "--format={{.Repository}}:{{.Tag}}", f"kubefort-lab/{suite}").split():
        if other != name:
            run_coded("docker", "rmi", other, check=False, timeout=120)  # fails while a host still uses the image
