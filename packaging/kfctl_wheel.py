"""Usage: python packaging/kfctl_wheel.py [DIRECTORY]

Build the wheel with kfctl and the shared package into DIRECTORY (build/wheel), and print its path.

The wheel is pure Python, and the top-level pyproject.toml describes it. Equal sources give an identical file: hatchling
sorts the entries, and gives them fixed modes and times.
"""

import asyncio
import sys
from pathlib import Path

from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.system.process import run

TOP = Path(__file__).resolve().parents[1]
PROJECT = TOP / "pyproject.toml"
PACKAGES = (TOP / "coordinator/kfctl", TOP / "proto/kubefort")
FILE_NAME = f"kfctl-{__version__}-py3-none-any.whl"


async def build(directory: Path) -> Path:
    """Build the wheel from the working tree into `directory`, and return its path. Raises CommandFailed."""
    directory = directory.resolve()
    # Without SOURCE_DATE_EPOCH, hatchling uses a constant time.
    in_top = ("env", "--unset=SOURCE_DATE_EPOCH", "-C", str(TOP))
    hatchling = (sys.executable, "-P", "-m", "hatchling")  # -P keeps packaging/ off the module search path
    await run(*in_top, *hatchling, "build", "--target=wheel", f"--directory={directory}", timeout=300)
    return directory / FILE_NAME


def main() -> None:
    directory = Path(sys.argv[1]) if len(sys.argv) > 1 else TOP / "build/wheel"
    try:
        print(asyncio.run(build(directory)))
    except KubefortError as error:
        sys.exit(f"wheel: {error}")


if __name__ == "__main__":
    main()
