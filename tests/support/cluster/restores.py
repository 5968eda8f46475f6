"""Back up a lab cluster, and restore it or its coordinator on another host."""

import json
from pathlib import Path

from kubefort_coordinator.core.util import encryption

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


def back_up_to_a_key(host: Host, directory: Path, new: Host) -> tuple[Path, list[str]]:
    """Like `back_up`, with a public key. Put its private key on `new`, and also return the flags of the restore."""
    key = encryption.new_key()
    (directory / "key").write_text(key)
    new.put(directory / "key", "/root/key")
    saved = host.run("kfctl", "backup", BACKUP, f"--recipient={encryption.public_key(key)}", "-ojson", timeout=120)
    flags = ["--identity=/root/key", f"--ca-cert-hash={json.loads(saved)['caCertHash']}"]
    return download(host, BACKUP, directory), flags


def prepare_restore(operator: Operator, host: Host, backup: Path, *lost: Host) -> list[str]:
    """Put the bundle and a local backup file on a host, and return the command that restores without `lost`."""
    host.put(backup, BACKUP)
    host.put(bundle.ensure(operator.version), BUNDLE)
    named = [f"--lost={each.name}" for each in lost]
    return ["env", *map("=".join, SECRET.items()), "kfctl", "restore", BACKUP, "--bundle", BUNDLE, *named]


def prepare_new_host(operator: Operator, host: Host, backup: Path, *lost: Host) -> list[str]:
    """Like `prepare_restore`, and also install the package."""
    operator.install_on(host)
    return prepare_restore(operator, host, backup, *lost)


def confirm_operators(host: Host) -> None:
    """End the restore of a whole cluster, after which only root on the new host acts."""
    doctor = ("kfctl", "doctor", "-o", "json")
    assert "OperatorsNotConfirmed" in host.run_coded(*doctor, check=False, timeout=120)[1]
    print(host.run("kfctl", "restore", "--yes", timeout=120))


def connected(host: Host) -> set[str]:
    """Return the names of the hosts that are connected to the coordinator on `host`."""
    return {each["name"] for each in json.loads(host.run("kfctl", "nodes", "-o", "json")) if each["connected"]}
