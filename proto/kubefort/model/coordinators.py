"""coordinators.json, which the agent writes for the local coordinator and kfctl if the store is etcd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kubefort.model.document import Document, decode

MIN_CONTROL_PLANES = 3
ELECTION_S = 15.0
"""Seconds within which another coordinator replaces a leader that has failed."""


def notice(hosts: Sequence[str]) -> str:
    """Say what the control-plane hosts with these names get when each runs a coordinator."""
    return (
        f"{', '.join(hosts)} will each run a coordinator. Root there is then an admin of Kubefort, and can read its CA "
        "key, the key of all etcd snapshots, the S3 credentials, and the passwords of BMCs and add-ons"
    )


class Coordinators(Document, frozen=True):
    """The settings of a replicated coordinator.

    Attributes:
        epoch: Changes each time the coordinator state is migrated to etcd.
        address: The address of this host.
        addresses: The addresses of all coordinators.
        key: The path of the key that encrypts the coordinator state in etcd.
        etcd: The etcd client URLs.
        etcd_files: The paths of the etcd CA certificate, client certificate and client key.
    """

    epoch: int
    address: str
    addresses: tuple[str, ...]
    key: str
    etcd: tuple[str, ...]
    etcd_files: tuple[str, str, str]


def load(path: Path) -> Coordinators | None:
    """Read the file. Return None if it is missing (a single coordinator) or unreadable. Raises InvalidInput."""
    try:
        return decode(path.read_bytes(), Coordinators, str(path))
    except (FileNotFoundError, PermissionError):
        return None
