"""coordinators.json: what the agent tells coordinator and kfctl of its host where there are several coordinators."""

from __future__ import annotations

from pathlib import Path

from kubefort.model.document import Document, decode


class Coordinators(Document, frozen=True):
    """Files are named by their paths.

    epoch     another one each time that the record moves into etcd
    address   this host's; `addresses`: those of all coordinators
    key       what their record in etcd is encrypted with
    etcd      client URLs; `etcd_files`: authority, certificate and key
    """

    epoch: int
    address: str
    addresses: tuple[str, ...]
    key: str
    etcd: tuple[str, ...]
    etcd_files: tuple[str, str, str]


def load(path: Path) -> Coordinators | None:
    """None where there is only one coordinator. Raises InvalidInput."""
    try:
        return decode(path.read_bytes(), Coordinators, str(path))
    except (FileNotFoundError, PermissionError):
        return None
