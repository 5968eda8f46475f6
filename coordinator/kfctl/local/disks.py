"""The directories of this host whose disks are missing. `kfctl status` imports this, so it must load quickly."""

import os

from kubefort.disks import Disks
from kubefort.errors import Refused
from kubefort.model.hosts.disks import MissingData

from kfctl.cli import contexts


def missing_data() -> tuple[str, dict[str, MissingData]]:
    """Return this host's name and its directories whose disks are missing (see kubefort.disks). Only root can tell."""
    if contexts.is_remote():
        return "", {}
    disks = Disks()
    host = next((record.host for record in disks.records.values()), "")
    missing = disks.missing() if os.geteuid() == 0 else {}
    return host, missing


def require_data(*names: str) -> None:
    """Raise Refused if the disk of a directory is missing, because this host then only looks like a new one.

    Without `names`, check all directories.
    """
    host, missing = missing_data()
    for name, directory in missing.items():
        if name in names or not names:
            raise Refused(directory.summary, f"mount the disk; if its data is lost, run `kfctl accept-data {host}`")
