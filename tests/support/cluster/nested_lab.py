"""Run the lab's own code in a virtual machine, as on a newcomer's machine."""

import shutil
from pathlib import Path

import bcrypt
import yaml

from tests.lab import Host, debian, image
from tests.lab.shell import run
from tests.support import portable_python
from tests.support.paths import REPOSITORY

CHECKOUT = "/root/kubefort"
PYTHON = f"/opt/python/{portable_python.EXECUTABLE}"
VARIABLES = {"PYTHONPATH": CHECKOUT, "KUBEFORT_LAB_MIRROR": debian.MIRROR}
"""The environment of the lab's commands in the virtual machine."""


def copy_lab(vm: Host, scratch: Path) -> None:
    """Give the machine the tests' code, Python, and the host image, which is too slow to build there."""
    copy_python(vm, scratch / "python")
    vm.put(REPOSITORY / "tests", f"{CHECKOUT}/tests")
    run("docker", "save", f"--output={scratch / 'image.tar'}", image.ensure("trixie"), timeout=600)
    vm.put(scratch / "image.tar", "/root/image.tar")
    (scratch / "image.tar").unlink()
    vm.run("sh", "-ec", "docker load --input=/root/image.tar; rm /root/image.tar", timeout=300)


def copy_python(host: Host, prefix: Path) -> None:
    """Install PYTHON with the libraries that the lab imports, because Debian's Python is too old for our code."""
    portable_python.unpack(prefix)
    site_packages = prefix / portable_python.SITE_PACKAGES
    for library in (bcrypt, yaml):
        shutil.copytree(library.__path__[0], site_packages / library.__name__)
    host.put(prefix, "/opt/python")
