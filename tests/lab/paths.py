"""The lab's cache directory, and the locks that let several processes share it."""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.shell import say


def cache() -> Path:
    """Return the cache directory, creating it if needed: KUBEFORT_LAB_CACHE or ~/.cache/kubefort-lab."""
    directory = Path(os.environ.get("KUBEFORT_LAB_CACHE") or Path.home() / ".cache" / "kubefort-lab")
    directory.mkdir(parents=True, exist_ok=True)
    return directory


@contextmanager
def locked(name: str) -> Iterator[None]:
    """Hold the inter-process lock `name`. The kernel releases it if this process dies."""
    with (cache() / f"{name}.lock").open("w") as handle:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another process that holds {handle.name}")
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def build_once(target: Path, build: Callable[[Path], None]) -> Path:
    """Return the directory `target`. If it is missing, `build` fills an empty directory that is then renamed to it."""
    if target.exists():
        return target
    path_hash = hashlib.sha256(bytes(target)).hexdigest()[:8]
    with locked(f"build-{target.name}-{path_hash}"):
        if not target.exists():  # another process may have built it meanwhile
            partial = target.with_name(f".{target.name}.partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            build(partial)
            partial.rename(target)
    return target
