"""Fetch packages of any Debian suite without installing them, whichever suite this machine runs."""

import hashlib
import os
import shutil
from pathlib import Path

from tests.lab import proxy
from tests.lab.paths import build_once, cache, locked
from tests.lab.shell import run

MIRROR = os.environ.get("KUBEFORT_LAB_MIRROR", "http://deb.debian.org/debian")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def archive(suite: str, package: str) -> Path:
    """Return the .deb file of `package` in `suite`, verified by apt. Raises CommandError."""

    def download(target: Path) -> None:
        with locked(f"apt-{suite}"):
            command = ("apt-get", "-q", *_apt_options(suite), "download", package)
            run(*command, cwd=target, timeout=600, env=proxy.variables())

    return next(build_once(cache() / "debian" / suite / f"{package}.deb.d", download).glob("*.deb"))


def unpacked(suite: str, package: str) -> Path:
    """Return a directory with the files of `package` in `suite` (usr/bin/...). Raises CommandError."""

    def extract(target: Path) -> None:
        run("dpkg-deb", "--extract", archive(suite, package), target, timeout=300)

    return build_once(cache() / "debian" / suite / package, extract)


def with_dependencies(suite: str, packages: tuple[str, ...], status: str) -> Path:
    """Return a directory with the .deb files that a host needs for `packages`.

    `status` is the content of the host's /var/lib/dpkg/status. If it is empty, all dependencies are included.
    """

    def download(target: Path) -> None:
        (target / "partial").mkdir()
        (target / "status").write_text(status)
        options = (f"-oDir::State::status={target / 'status'}", f"-oDir::Cache::archives={target}")
        with locked(f"apt-{suite}"):
            install = ("install", "--yes", "--download-only", "--no-install-recommends", *packages)
            run("apt-get", "-q", *_apt_options(suite), *options, *install, timeout=600, env=proxy.variables())

    digest = hashlib.sha256(status.encode()).hexdigest()[:12]
    return build_once(cache() / "debian" / suite / f"{'+'.join(packages)}-{digest}", download)


def etcd_binaries(suite: str) -> dict[str, Path]:
    """Return etcd, etcdctl and (from etcd 3.5) etcdutl by name. bookworm has etcd 3.4, trixie 3.5."""
    packages = (unpacked(suite, package) for package in ("etcd-server", "etcd-client"))
    return {path.name: path for root in packages for path in (root / "usr/bin").iterdir()}


_updated_suites: set[str] = set()


def _apt_options(suite: str) -> tuple[str, ...]:
    """Return options that give apt the package lists of `suite` only. The lists are updated once per process."""
    directory = cache() / "debian" / suite / "apt"
    settings = {
        "Dir::Etc::sourcelist": directory / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "Dir::State::lists": directory / "lists",
        "Dir::State::status": "/dev/null",
        "Dir::Cache": directory,
        "Acquire::Languages": "none",
        "Acquire::Retries": "3",
        "Acquire::Check-Valid-Until": "false",  # the Release file of testing expires after a week on a mirror
    }
    options = tuple(f"-o{name}={value}" for name, value in settings.items())
    if suite not in _updated_suites:
        shutil.rmtree(directory / "lists/partial", ignore_errors=True)
        (directory / "lists/partial").mkdir(parents=True)
        (directory / "sources.list").write_text(f"deb [signed-by={KEYRING}] {MIRROR} {suite} main\n")
        run("apt-get", "-q", *options, "update", "--error-on=any", timeout=600, env=proxy.variables())
        _updated_suites.add(suite)
    return options
