"""Build an image of PostgreSQL from Debian's packages."""

import re
import shutil
from pathlib import Path

from tests.lab import debian
from tests.lab.archive import Image, write
from tests.lab.paths import build_once, cache
from tests.lab.shell import run, step

SUITE = "trixie"
MAJOR = 17
IMAGE = "kubefort.lab/postgres:1"
USER = 999
VOLUME = "/var/lib/postgresql"
INSTALLATION = f"/usr/lib/postgresql/{MAJOR}"
BINARIES = ("postgres", "initdb", "psql")
MODULES = ("plpgsql.so", "dict_snowball.so")
"""initdb loads these. The other modules are left out, because one of them needs LLVM."""
ENTRYPOINT = f"""#!/bin/sh -e
cd {VOLUME}
if [ ! -d data ]; then
    rm -rf new
    /usr/lib/postgresql/{MAJOR}/bin/initdb --auth=trust --no-locale new
    echo 'host all all all trust' >>new/pg_hba.conf
    sync new/pg_hba.conf
    mv new data
    sync .
fi
exec /usr/lib/postgresql/{MAJOR}/bin/postgres -D "$PWD/data" -h '*' -k '' -c shared_buffers=16MB
"""
"""Syncs single files only. On a lab host, a sync of the volume's file system would also save the image."""
FORMAT = 1
"""Increase this number when images that were built earlier must be rebuilt."""


def ensure() -> Path:
    """Return the image's archive, building it first if needed. Raises CommandError.

    The server runs as USER, keeps its data below VOLUME, and trusts the role `postgres` from anywhere. The image also
    has psql and busybox.
    """
    return build_once(cache() / f"postgres-{MAJOR}-{FORMAT}", _build) / "postgres.tar"


def _build(target: Path) -> None:
    with step("building the PostgreSQL image (once)"):
        root = target / "root"
        _install(root)
        files = {str(path.relative_to(root)): path.resolve() for path in _needed_files(root)}
        applets = run(root / "usr/bin/busybox", "--list").split()
        links = {f"bin/{name}": "/usr/bin/busybox" for name in applets}
        links["bin/psql"] = f"{INSTALLATION}/bin/psql"
        image = Image(IMAGE, entrypoint=["/entrypoint"], files=files, links=links, user=f"{USER}:{USER}")
        write(image, target / "postgres.tar")
        shutil.rmtree(root)


def _install(root: Path) -> None:
    """Unpack PostgreSQL, busybox and all their dependencies into `root`, and add the entrypoint and the user."""
    packages = debian.with_dependencies(SUITE, (f"postgresql-{MAJOR}", "busybox-static"), status="")
    for package in packages.glob("*.deb"):
        run("dpkg-deb", "--extract", package, root, timeout=300)
    for name in ("lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "entrypoint").write_text(ENTRYPOINT)
    (root / "etc/passwd").write_text(f"postgres:x:{USER}:{USER}::{VOLUME}:/bin/sh\n")


def _needed_files(root: Path) -> list[Path]:
    """Return the files below `root` that go into the image: binaries, modules, their libraries, and data."""
    binaries = [f"{INSTALLATION}/bin/{name}" for name in BINARIES]
    binaries += [f"{INSTALLATION}/lib/{name}" for name in MODULES]
    libraries = []
    for binary in binaries:
        listing = run("chroot", root, "/lib64/ld-linux-x86-64.so.2", "--list", binary)
        libraries += re.findall(r"(/\S+) \(0x", listing)
    other_files = ["/entrypoint", "/etc/passwd", "/usr/bin/busybox", "/usr/share/zoneinfo/Etc/UTC"]
    files = [root / name.lstrip("/") for name in binaries + libraries + other_files]
    files += [path for path in (root / f"usr/share/postgresql/{MAJOR}").rglob("*") if path.is_file()]
    return files
