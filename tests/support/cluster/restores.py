"""Back up a lab cluster, and restore it or its coordinator on another host."""

from __future__ import annotations

import json
from pathlib import Path

from tests.lab import Host, bundle
from tests.support.cluster.operator import BUNDLE, Operator

SECRET = {"KUBEFORT_PASSPHRASE": "correct horse battery staple"}
BACKUP = "/root/backup.tar"


def download(host: Host, remote: str, directory: Path) -> Path:
    """Copy a file from a host into a local directory, and return its path there."""
    host.get(remote, directory)
    return directory / remote.lstrip("/")


def back_up(host: Host, directory: Path) -> Path:
    """Back up the cluster on its coordinator's host, and return the path of a copy in a local directory."""
    host.run("kfctl", "backup", BACKUP, env=SECRET, timeout=120)
    assert host.run("stat", "--format=%a", BACKUP).strip() == "600"
    return download(host, BACKUP, directory)


def restore_coordinator(operator: Operator, host: Host, backup: Path) -> None:
    """Restore the coordinator from a local backup file on a host, and add the bundle."""
    host.put(backup, BACKUP)
    host.put(bundle.ensure(operator.version), BUNDLE)
    with operator.steps.step(f"kfctl coordinator restore on {host.name}"):
        print(host.run("kfctl", "coordinator", "restore", BACKUP, env=SECRET, timeout=300))
    host.run("kfctl", "bundle", "add", BUNDLE, timeout=300)


def prepare_new_host(operator: Operator, host: Host, backup: Path) -> list[str]:
    """Put the package, the bundle and a local backup file on a new host, and return the command that restores it."""
    operator.install_on(host)
    host.put(backup, BACKUP)
    host.put(bundle.ensure(operator.version), BUNDLE)
    return ["env", *map("=".join, SECRET.items()), "kfctl", "restore", BACKUP, "--bundle", BUNDLE]


def connected(host: Host) -> set[str]:
    """Return the names of the hosts that are connected to the coordinator on `host`."""
    return {each["name"] for each in json.loads(host.run("kfctl", "nodes", "-o", "json")) if each["connected"]}
