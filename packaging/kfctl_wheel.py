"""Usage: python packaging/kfctl_wheel.py [DIRECTORY]

Build the wheel with kfctl and the shared package into DIRECTORY (build/wheel), and print its path.

The wheel is pure Python, and kfctl.toml is its pyproject.toml. Equal sources give an identical file: hatchling sorts
the entries, and gives them fixed modes and times.
"""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.system.process import run

HERE = Path(__file__).resolve().parent
TOP = HERE.parent
PROJECT = HERE / "kfctl.toml"
PACKAGES = (TOP / "coordinator/kfctl", TOP / "proto/kubefort")
FILE_NAME = f"kfctl-{__version__}-py3-none-any.whl"
NOT_INSTALLED = shutil.ignore_patterns("__pycache__", "*.pyi", "*.proto", "py.typed", ".*")


async def build(directory: Path) -> Path:
    """Build the wheel from the working tree into `directory`, and return its path. Raises CommandFailed."""
    directory = directory.resolve()
    with tempfile.TemporaryDirectory(prefix="kfctl-wheel-") as temporary:
        stage = Path(temporary)
        for package in PACKAGES:
            shutil.copytree(package, stage / package.name, ignore=NOT_INSTALLED, copy_function=shutil.copyfile)
        shutil.copyfile(TOP / "LICENSE", stage / "LICENSE")
        shutil.copyfile(PROJECT, stage / "pyproject.toml")
        # Without SOURCE_DATE_EPOCH, hatchling uses a constant time. -P keeps the copies off the module search path.
        in_stage = ("env", "--unset=SOURCE_DATE_EPOCH", "-C", str(stage))
        hatchling = (sys.executable, "-P", "-m", "hatchling")
        await run(*in_stage, *hatchling, "build", "--target=wheel", f"--directory={directory}", timeout=300)
    return directory / FILE_NAME


def main() -> None:
    directory = Path(sys.argv[1]) if len(sys.argv) > 1 else TOP / "build/wheel"
    try:
        print(asyncio.run(build(directory)))
    except KubefortError as error:
        sys.exit(f"wheel: {error}")


if __name__ == "__main__":
    main()
