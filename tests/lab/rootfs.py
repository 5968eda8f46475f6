"""Copy Debian binaries and their shared libraries out of a lab host image, for use in other images."""

import re
from collections.abc import Sequence
from pathlib import Path

from tests.lab.shell import pipe, run


def files(image: str, binaries: Sequence[str], directories: Sequence[str], target: Path) -> dict[str, Path]:
    """Copy `binaries`, the libraries that `ldd` lists for them, and `directories` from `image` into `target`.

    Return path in the image (no leading slash) → local file. Symlinks are dereferenced.
    """
    run_in_image = ("docker", "run", "--rm", "--network=none", "--entrypoint")
    ldd_output = run(*run_in_image, "ldd", image, *binaries, check=False, timeout=60)
    libraries = set(re.findall(r"(/\S+) \(0x", ldd_output))
    target.mkdir(parents=True)
    wanted = [path.lstrip("/") for path in (*binaries, *sorted(libraries), *directories)]
    pipe([*run_in_image, "tar", image, "-C", "/", "-c", "-h", *wanted], ["tar", "-C", target, "-x"], timeout=120)
    return {str(path.relative_to(target)): path for path in sorted(target.rglob("*")) if path.is_file()}
