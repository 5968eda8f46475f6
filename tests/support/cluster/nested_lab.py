"""Run the lab's own code in a virtual machine, as on a newcomer's machine."""

from __future__ import annotations

from pathlib import Path

from tests.lab import Host, debian, image
from tests.lab.shell import run
from tests.support.paths import REPOSITORY

CHECKOUT = "/root/kubefort"
VARIABLES = {"PYTHONPATH": CHECKOUT, "KUBEFORT_LAB_MIRROR": debian.MIRROR}
"""The environment of the lab's commands in the virtual machine."""


def copy_lab(vm: Host, scratch: Path) -> None:
    """Give the machine the tests' code, and the host image, which is too slow to build there."""
    vm.put(REPOSITORY / "tests", f"{CHECKOUT}/tests")
    run("docker", "save", f"--output={scratch / 'image.tar'}", image.ensure("trixie"), timeout=600)
    vm.put(scratch / "image.tar", "/root/image.tar")
    (scratch / "image.tar").unlink()
    vm.run("sh", "-ec", "docker load --input=/root/image.tar; rm /root/image.tar", timeout=300)
