"""Further releases of Kubefort, made of the packages in dist/."""

from __future__ import annotations

import tempfile
from pathlib import Path

from kubefort import __version__, files

from tests.cluster.operator import packages
from tests.lab.shell import run


def release(folder: Path, version: str, broken: str = "") -> list[Path]:
    """The same packages under another version, and their SHA256SUMS; the program `broken` ends at once."""
    made = []
    folder.mkdir(exist_ok=True)
    for package in packages():
        with tempfile.TemporaryDirectory() as temporary:
            root = Path(temporary, "root")
            run("dpkg-deb", "--raw-extract", package, root, timeout=120)
            (root / "DEBIAN" / "md5sums").unlink(missing_ok=True)
            for file in (root / "DEBIAN/control", root / "usr/lib/kubefort/kubefort/__init__.py"):
                if file.exists():
                    file.write_text(file.read_text().replace(__version__, version))
            if (program := root / "usr/sbin" / broken).is_file():
                program.write_text("#!/bin/sh\nexit 1\n")
            made.append(folder / package.name.replace(__version__, version))
            run("dpkg-deb", "--build", "-Zgzip", "-z1", root, made[-1], timeout=120)
    (folder / "SHA256SUMS").write_text("".join(f"{files.sha256(each)}  {each.name}\n" for each in made))
    return made
