"""Real etcd binaries for integration tests, from Debian's packages."""

from pathlib import Path

from tests.lab import debian


def etcd() -> Path:
    """Return etcd 3.5."""
    return debian.etcd_binaries("trixie")["etcd"]


def etcd_restore_tool() -> Path:
    """Return the etcdutl that restores snapshots of `etcd()`."""
    return debian.etcd_binaries("trixie")["etcdutl"]
