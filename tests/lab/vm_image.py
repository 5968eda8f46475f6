"""Images of the lab's virtual machines: a Debian root file system and its kernel, built with mmdebstrap.

An image is a directory in the lab's cache:

root.ext4   the root file system; each host writes to its own copy
vmlinuz     Debian's cloud kernel. NVMe and ext4 are built in, so it needs no initramfs
key         the private SSH key that root accepts
"""

import hashlib
import platform
import shutil
from pathlib import Path

from tests.lab import machine, proxy
from tests.lab.debian import KEYRING, MIRROR
from tests.lab.paths import build_once, cache, locked
from tests.lab.shell import LabError, run, step

TOOLS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "ssh": "openssh-client",
}
PACKAGES = (
    *("ca-certificates", "systemd", "systemd-sysv", "systemd-resolved", "dbus", "udev", "kmod", "procps", "netbase"),
    *("iproute2", "iptables", "nftables", "iputils-ping", "e2fsprogs", "curl", "openssl", "psmisc", "less", "zstd"),
    *("openssh-server", "apparmor", "linux-image-cloud-amd64"),
    "tiny-initramfs",  # the cheapest package that satisfies the kernel's dependency on an initramfs generator
)
"""No container runtime and no CNI plugins. Python comes only with the firewall, which is written in it."""
SUITES = {
    "trixie": ("etcd-client", "ufw", "ipset", "ipvsadm"),
    "forky": ("firewalld", "network-manager"),
    "trixie+cloud-init": ("cloud-init",),
    "trixie+selinux": ("selinux-policy-default",),
    # What the lab needs to run container hosts in the virtual machine.
    "trixie+docker": tuple(sorted({*machine.TOOLS.values(), "docker-cli"})),
}
"""Suite, with an optional +variant -> its additional packages."""

CLOUD_CONFIG = """\
datasource_list: [NoCloud]
network: {config: disabled}
users: []
locale: false
resize_rootfs: false
growpart: {mode: "off"}
ssh_deletekeys: false
ssh_genkeytypes: [ed25519]
"""
"""cloud-init's settings on lab hosts. The lab sets up the network, and the rest would be slow on an emulated CPU."""
CLOUD_CONFIG_FILE = "etc/cloud/cloud.cfg.d/99-lab.cfg"

CONFIGURE = Path(__file__).parent / "vm-configure"
SIZE_GIB = 20


def directory(name: str) -> Path:
    """The directory of the image `name`."""
    return cache() / "vm-images" / name


def ensure(suite: str) -> str:
    """Install QEMU and build the image of `suite` if the cache has none (1 to 2 minutes); returns its name.

    Needs the tools that machine.prepare installs.
    """
    if suite not in SUITES:
        raise LabError(f"no virtual machine image for the suite {suite!r}; choose one of {', '.join(SUITES)}")
    if platform.machine() != "x86_64":
        raise LabError(f"virtual machines need an x86_64 machine, this one is {platform.machine()}")
    with locked("machine"):
        machine.install(TOOLS)
    recipe = "\0".join([MIRROR, str(SIZE_GIB), *PACKAGES, *SUITES[suite], CONFIGURE.read_text()])
    if "cloud-init" in SUITES[suite]:
        recipe += CLOUD_CONFIG
    name = f"{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"

    def build(target: Path) -> None:
        with step(f"building the {suite} virtual machine image (once)"):
            _install(suite, target / "root")
            _pack(target / "root", target)

    build_once(directory(name), build)
    return name


def _install(suite: str, root: Path) -> None:
    release = suite.partition("+")[0]
    packages = (*PACKAGES, *SUITES[suite])
    options = [
        "--mode=root",
        "--variant=minbase",
        f"--keyring={KEYRING}",
        "--aptopt=Acquire::Retries 3",
        f"--include={','.join(packages)}",
        # The Release file of testing expires after a week on a mirror.
        '--aptopt=Acquire::Check-Valid-Until "false"',
        "--dpkgopt=force-unsafe-io",
        "--dpkgopt=path-exclude=/usr/share/doc/*",
    ]
    # In its own mount namespace, so that a killed build leaves nothing mounted.
    command = ("unshare", "--mount", "mmdebstrap", *options, release, str(root), f"deb {MIRROR} {release} main")
    run(*command, timeout=1800, env=proxy.variables())
    if "cloud-init" in SUITES[suite]:
        (root / CLOUD_CONFIG_FILE).write_text(CLOUD_CONFIG)


def _pack(root: Path, target: Path) -> None:
    """Configure the installed system in `root`, turn it into the image's files in `target`, and delete it."""
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "kubefort-lab", "-f", target / "key")
    public_key = (target / "key.pub").read_text().strip()
    in_chroot = ("unshare", "--pid", "--fork", "--mount", "chroot", root)
    run(*in_chroot, "/bin/sh", "-s", public_key, stdin=CONFIGURE.read_bytes(), timeout=600)
    (kernel,) = (root / "boot").glob("vmlinuz-*")
    shutil.copy(kernel, target / "vmlinuz")
    # A new sparse file reads as zeros, so the guest has no inode tables to initialize.
    options = ("-q", "-m", "0", "-E", "assume_storage_prezeroed=1")
    run("mkfs.ext4", *options, "-d", root, target / "root.ext4", f"{SIZE_GIB}G", timeout=600)
    run("rm", "-rf", "--one-file-system", root, timeout=300)
