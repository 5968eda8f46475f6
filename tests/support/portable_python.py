"""A Python for other users and machines. The developer's own is often in a home directory that only root reads."""

import platform
from pathlib import Path

import conda
import interpreter

EXECUTABLE = f"bin/python{interpreter.PYTHON}"
SITE_PACKAGES = f"lib/python{interpreter.PYTHON}/site-packages"


def unpack(prefix: Path) -> Path:
    """Unpack the Python that the package is built from, with its whole standard library. Return its executable."""
    downloads = interpreter.cache() / "downloads"
    for pin in conda.pinned(platform.machine()):
        conda.unpack(pin, conda.download(pin, downloads), prefix)
    return prefix / EXECUTABLE
