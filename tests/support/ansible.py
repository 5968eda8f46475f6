"""Install the real ansible-core for tests and benchmarks."""

import sys
from pathlib import Path

from tests.lab import proxy
from tests.lab.paths import build_once, cache
from tests.lab.shell import run

VERSION = "2.22.1"


def installed() -> Path:
    """Return a virtual environment with ansible-core. It is created once.

    The environment is renamed afterwards, so its scripts do not work. Run `python -m ansible playbook` instead.
    """

    def install(target: Path) -> None:
        run(sys.executable, "-m", "venv", "--without-pip", target)
        pip = (sys.executable, "-m", "pip", "--python", target / "bin/python")
        run(*pip, "install", "--quiet", f"ansible-core=={VERSION}", timeout=600, env=proxy.variables())

    return build_once(cache() / f"ansible-core-{VERSION}-py{sys.version_info.minor}", install)
