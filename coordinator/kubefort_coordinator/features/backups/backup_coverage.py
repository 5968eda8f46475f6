"""What the last backup holds, compared with what a restore would need now.

A backup leaves a receipt in the coordinator's directory: a digest of each thing that cannot be recreated.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.reports.overview import BackupOverview
from kubefort.model.settings.cluster import HostKubelet
from kubefort.system import files, paths
from msgspec.structs import replace

from kubefort_coordinator.core.state.records.access import Records

RECEIPT = paths.BACKUP_RECEIPT.name
MAX_RECEIPT_BYTES = 1 << 20

_KEYS = ("pki/fleet-ca.", "pki/snapshots.key", "pki/cluster/", "secrets/", "s3-credentials")
_REPLACEABLE = ("secrets/vip-key-", "secrets/service-key-", "secrets/store-key-")
"""A restored coordinator can rotate these without losing data."""


class Receipt(document.Document, frozen=True):
    """A backup: `created` in seconds since 1970; `keys` (file name) and `state` (subject) map to SHA-256 digests."""

    created: float
    keys: dict[str, str]
    state: dict[str, str]


def receipt(contents: Mapping[str, bytes], records: Records, now: float) -> Receipt:
    """Describe a coordinator by its files (relative path → content) and its stored state."""
    record = records.cluster()
    state: dict[str, object] = {"hosts": sorted(host.name for host in records.hosts())}
    # A restore undoes revocations. Tokens are left out, because a restore deletes them.
    state["operators"] = sorted(
        (operator.name, operator.role, sorted(operator.key_hashes)) for operator in records.operators()
    )
    state["host keys"] = sorted((host.name, sorted(host.key_hashes)) for host in records.hosts())
    if (fleet_ca := records.fleet_ca().version) > 1:
        state["fleet CA"] = fleet_ca
    if record is not None:
        state["Kubernetes version"] = record.cluster.kubernetes_version
        state["keys in use"] = (record.key_versions, record.rotation and (record.rotation.keys, record.rotation.done))
        state["add-ons"] = record.cluster.all_addons
        own = {host.name: (host.run_modes, host.kubelet, host.overrides) for host in records.hosts()}
        rest = replace(record.cluster, kubernetes_version="", addons=())
        state["settings"] = (rest, {name: each for name, each in own.items() if each != ({}, HostKubelet(), {})})
    return Receipt(
        now,
        {name: hashlib.sha256(content).hexdigest() for name, content in contents.items() if _is_key(name)},
        {name: hashlib.sha256(document.encode(value)).hexdigest() for name, value in state.items()},
    )


def record(directory: Path, content: bytes) -> None:
    """Keep the receipt of a backup that another coordinator's host has saved. Raises InvalidInput."""
    if len(content) > MAX_RECEIPT_BYTES:
        raise InvalidInput(f"the receipt has {len(content)} bytes, expected at most {MAX_RECEIPT_BYTES}")
    files.write(directory / RECEIPT, document.encode(document.decode(content, Receipt, "the receipt")), 0o600)


def last_backup(directory: Path, records: Records) -> BackupOverview | None:
    """Compare the last backup with the coordinator in `directory`; None if there is no readable receipt."""
    try:
        then = document.decode((directory / RECEIPT).read_bytes(), Receipt, RECEIPT)
    except (OSError, InvalidInput):
        return None
    found = (*directory.glob("pki/**/*"), *directory.glob("secrets/**/*"), directory / "s3-credentials")
    names = (path.relative_to(directory).as_posix() for path in found if path.is_file())
    now = receipt({name: (directory / name).read_bytes() for name in names if _is_key(name)}, records, 0.0)
    return BackupOverview(then.created, _differing(now.keys, then.keys), _differing(now.state, then.state))


def _is_key(name: str) -> bool:
    return name.startswith(_KEYS) and not name.startswith(_REPLACEABLE) and not name.endswith(".tmp")


def _differing(now: Mapping[str, str], then: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(sorted(name for name, digest in now.items() if then.get(name) != digest))
