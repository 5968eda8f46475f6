"""Find a host's files below a root directory."""

import functools
import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import file_status


@dataclass
class HostPaths:
    """The file system of a Host. The adapters that a Host contains take this class, so that they need not import Host.

    Attributes:
        root: The prefix of every path, so that tests never touch the real system.
    """

    root: Path = Path("/")

    def path(self, path: Path | str) -> Path:
        """Return an absolute host path, prefixed with `root`."""
        return _join(self.root, str(path))

    def resolve(self, path: Path) -> Path:
        """Like `path`, but follow one symlink, such as kubelet's PEM file. The link target is a host path."""
        local = self.path(path)
        return self.path(os.readlink(local)) if file_status.is_symlink(local) else local


@functools.lru_cache(1024)
def _join(root: Path, path: str) -> Path:
    """Join the paths. Cached because the same paths are checked repeatedly, and a Path caches its parsed parts."""
    return root / path.lstrip("/")
