"""Build kfctl's wheel, and install it as a user would."""

import sys
from pathlib import Path

from tests.lab import proxy
from tests.lab.shell import run
from tests.support import portable_python
from tests.support.paths import REPOSITORY


def build_wheel(directory: Path) -> Path:
    """Build the wheel from the working tree into `directory`, and return its path. This takes about a second."""
    output = run(sys.executable, REPOSITORY / "packaging/kfctl_wheel.py", directory, timeout=300)
    return Path(output.strip())


def install_wheel(wheel: Path, environment: Path) -> Path:
    """Create a virtual environment with only the wheel and its dependencies, and return the path of its kfctl.

    The dependencies have the versions that the packages ship. Other users can run the result if they can read the
    parent of `environment`, which also gets a Python.
    """
    python = portable_python.unpack(environment.with_name("python"))
    run(python, "-m", "venv", "--without-pip", environment, timeout=120)
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python", "--disable-pip-version-check")
    pins = REPOSITORY / "packaging/requirements.txt"
    options = ("--quiet", "--no-compile", "--only-binary=:all:", "--constraint", pins)
    run(*pip, "install", *options, wheel, timeout=600, env=proxy.variables())
    return environment / "bin/kfctl"
