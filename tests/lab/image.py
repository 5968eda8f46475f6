"""Build lab host images with mmdebstrap: Debian with systemd, containerd and Docker."""

import hashlib
import platform
import shutil
from pathlib import Path

from tests.lab import proxy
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
    digest = hashlib.sha256("\0".join(parts).encode()).hexdigest()
    return f"kubefort-lab/{suite}:{digest[:12]}"


def exists(name: str) -> bool:
    """Return whether Docker has an image of this name."""
    return run_coded("docker", "image", "inspect", name, check=False, timeout=60).code == 0


def ensure(suite: str) -> str:
    """Return the name of the image of `suite`, building it first if needed (1 to 3 minutes)."""
    if suite not in SUITES:
        raise ValueError(f"unknown suite {suite!r}; choose one of {', '.join(SUITES)}")
    name = tag(suite)
    with locked(f"image-{suite}"):
        if not exists(name):
            with step(f"building the {suite} host image (once)"):
                _build(suite, name)
    return name


def _build(suite: str, name: str) -> None:
    root = cache() / f"build-{suite}"
    _remove_build_directory(root)
    packages = (*BASE, *PACKAGES, *ONLY_IN[suite])
    options = ["--variant=apt", f"--keyring={KEYRING}", "--aptopt=Acquire::Retries 3"]
    options.append(f"--include={','.join(packages)}")
    options += [f"--dpkgopt={option}" for option in BUILD_OPTIONS]
    run("mmdebstrap", *options, suite, root, f"deb {MIRROR} {suite} main", timeout=1800, env=proxy.variables())
    shutil.copytree(RECIPE, root / "lab")
    run("chroot", root, "/bin/sh", "/lab/build", timeout=300)
    image_settings = ["--change", 'ENTRYPOINT ["/usr/sbin/lab-entry"]', "--change", "ENV container=docker"]
    partial = f"{name}-half"
    pipe(["tar", "-C", root, "-c", "."], ["docker", "import", *image_settings, "-", partial], timeout=600)
    run("docker", "tag", partial, name)
    run("docker", "rmi", partial)
    _remove_older_images(suite, name)
    _remove_build_directory(root)


def _remove_build_directory(root: Path) -> None:
    for mount_point in ("proc", "sys", "dev/pts", "dev/shm", "dev"):
        run_coded("umount", "-l", root / mount_point, check=False)
    if root.exists():
        run("rm", "-rf", "--one-file-system", root, timeout=300)


def _remove_older_images(suite: str, name: str) -> None:
    for image in run("docker", "images", "--format={{.Repository}}:{{.Tag}}", f"kubefort-lab/{suite}").split():
        if image != name:
            run_coded("docker", "rmi", image, check=False, timeout=120)  # fails while a host still uses the image
