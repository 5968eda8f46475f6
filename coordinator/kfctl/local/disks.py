"""The directories of this host whose disks are missing. `kfctl status` imports this, so it must load quickly."""

from __future__ import annotations

import os

from kubefort.disks import Disks
from kubefort.errors import Refused
from kubefort.model.hosts.disks import MissingData


def missing_data() -> tuple[str, dict[str, MissingData]]:
    """Return this host's name and its directories whose disks are missing (see kubefort.disks). Only root can tell."""
    disks = Disks()
    name = next((each.host for each in disks.records.values()), "")
    return name, disks.missing() if os.geteuid() == 0 else {}


def require_data(*names: str) -> None:
    """Raise Refused if one of the named directories, or else any, is missing: this host only looks like a new one."""
    host, missing = missing_data()
    for name, each in missing.items():
        if name in names or not names:
            raise Refused(each.summary, f"mount the disk; if its data is lost, run `kfctl accept-data {host}`")
