"""Build images of real applications from public packages: Traefik from conda-forge, and the others from Debian."""

import hashlib
import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.lab import artifacts, conda, debian
from tests.lab.archive import Image, write
from tests.lab.paths import build_once, cache
from tests.lab.shell import run, step

SUITE = "trixie"
USER = 999
UNUSED_PACKAGES = ("libllvm", "libz3", "perl", "libperl", "locales", "libc-l10n", "libjs-", "fonts-", "node-")
"""Prefixes of large dependencies that the applications do not load. PostgreSQL runs without its JIT compiler."""
UNUSED_PATHS = ("usr/share/doc", "usr/share/man", "usr/share/locale", "usr/lib/postgresql/17/lib/llvmjit.so")
FORMAT = 1
"""Increase this number when images that were built earlier must be rebuilt."""


@dataclass(frozen=True)
class Application:
    """`packages` are Debian's, and `conda` is the name of a package in conda-packages.txt, which goes to /usr/local.

    The repr is part of the name under which an image is cached, so a change to this class rebuilds the images.
    """

    entrypoint: str
    packages: tuple[str, ...]
    conda: str = ""


APPLICATIONS = {
    "traefik": Application("/usr/local/bin/traefik", ("libc6",), conda="traefik"),
    "patroni": Application("/usr/bin/patroni", ("patroni", "python3-kubernetes", "postgresql-17", "dash")),
    "prometheus": Application("/usr/bin/prometheus", ("prometheus",)),
    "nginx": Application("/usr/sbin/nginx", ("nginx",)),
    "gunicorn": Application("/usr/bin/gunicorn", ("gunicorn", "python3-psycopg2")),
}


def ensure(name: str) -> Path:
    """Return the archive of one of APPLICATIONS, which runs as USER. Build it first if needed. Raises LabError."""
    recipe = hashlib.sha256(f"{FORMAT} {APPLICATIONS[name]}".encode()).hexdigest()[:12]
    directory = build_once(cache() / "applications" / f"{name}-{recipe}", lambda target: _build(name, target))
    return directory / "image.tar"


def _build(name: str, target: Path) -> None:
    application = APPLICATIONS[name]
    root = target / "root"
    layer = target / "root.tar"
    with step(f"building the {name} image (once)"):
        for package in debian.with_dependencies(SUITE, application.packages, status="").glob("*.deb"):
            if not package.name.startswith(UNUSED_PACKAGES):
                run("dpkg-deb", "--extract", package, root, timeout=300)
        if application.conda:
            conda.unpack(artifacts.pinned(f"{application.conda}-"), root / "usr/local")
        _configure(root)
        excludes = [f"--exclude=./{path}" for path in UNUSED_PATHS]
        run("tar", "-C", root, *excludes, "-cf", layer, ".", timeout=300)
        image = Image(
            ref=f"kubefort.lab/{name}:1",
            entrypoint=[application.entrypoint],
            files={},
            links={},
            base=[layer],
            user=f"{USER}:{USER}",
        )
        write(image, target / "image.tar")
        shutil.rmtree(root)
        layer.unlink()


def _configure(root: Path) -> None:
    """Do what the base system and the packages' installation scripts would."""
    for name in ("bin", "lib", "lib64"):
        if not (root / name).exists():
            (root / name).symlink_to(f"usr/{name}")
    (root / "etc").mkdir(exist_ok=True)
    (root / "etc/passwd").write_text(f"root:x:0:0::/:/bin/sh\napplication:x:{USER}:{USER}::/tmp:/bin/sh\n")
    if (root / "usr/bin/python3").is_symlink():
        libraries = (f"/{path.relative_to(root)}" for path in root.glob("usr/lib/python3*"))
        run("chroot", root, "/usr/bin/python3", "-m", "compileall", "-qq", *libraries, timeout=600)
