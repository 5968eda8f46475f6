"""What the last backup holds, compared with what a restore would need now.

A backup leaves a receipt in the coordinator's directory: a digest of each thing that cannot be recreated.
"""

import hashlib
from collections.abc import Mapping
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.reports.overview import BackupOverview
from kubefort.model.settings.cluster import HostKubelet
from kubefort.system import file_status, files, paths
from msgspec.structs import replace

from kubefort_coordinator.core.desired.render import running_version
from kubefort_coordinator.core.state.records.access import Records

RECEIPT = paths.BACKUP_RECEIPT.name
MAX_RECEIPT_BYTES = 1 << 20

_KEYS = ("pki/fleet-ca.", "pki/snapshots.key", "pki/cluster/", "secrets/", "s3-credentials")
_REPLACEABLE = ("secrets/vip-key-", "secrets/service-key-", "secrets/store-key-")
"""A restored coordinator can rotate these without losing data."""


class Receipt(document.Document, frozen=True):
    """A backup: `created` in seconds since 1970; `keys` (file name) and `state` (subject) map to SHA-256 digests.

    `bundles` are the versions of the bundles that the hosts ran.
    """

    created: float
    keys: dict[str, str]
    state: dict[str, str]
    bundles: tuple[str, ...] = ()


def receipt(contents: Mapping[str, bytes], records: Records, now: float) -> Receipt:
    """Describe a coordinator by its files (relative path → content) and its stored state."""
    state = _state_by_subject(records)
    key_digests = {name: _sha256(content) for name, content in contents.items() if _is_irreplaceable_key(name)}
    state_digests = {subject: _sha256(document.encode(value)) for subject, value in state.items()}
    return Receipt(created=now, keys=key_digests, state=state_digests, bundles=_bundles_in_use(records))


def _bundles_in_use(records: Records) -> tuple[str, ...]:
    record = records.cluster()
    if record is None:
        return ()
    bundles = {record.cluster.kubernetes_version, *record.overrides.values()}
    for host in records.hosts():
        bundles.add(running_version(record, host))
        bundles.update(host.overrides.values())
    return tuple(sorted(bundles))


def bundles_of_last_backup(directory: Path) -> tuple[str, ...]:
    """Return the bundles that a restore of the last backup needs; () without one. Raises InvalidInput and OSError."""
    try:
        content = (directory / RECEIPT).read_bytes()
    except FileNotFoundError:
        return ()
    return document.decode(content, Receipt, RECEIPT).bundles


def _state_by_subject(records: Records) -> dict[str, object]:
    """Return the parts of the state whose change makes a backup out of date, by the name that an operator sees."""
    record = records.cluster()
    state: dict[str, object] = {}
    state["hosts"] = sorted(host.name for host in records.hosts())
    # A restore undoes revocations. Tokens are left out, because a restore deletes them.
    state["operators"] = sorted(
        (operator.name, operator.role, sorted(operator.key_hashes)) for operator in records.operators()
    )
    state["host keys"] = sorted((host.name, sorted(host.key_hashes)) for host in records.hosts())
    fleet_ca_version = records.fleet_ca().version
    if fleet_ca_version > 1:  # it has been rotated
        state["fleet CA"] = fleet_ca_version
    if record is None:
        return state

    state["Kubernetes version"] = record.cluster.kubernetes_version
    rotation_progress = (record.rotation.keys, record.rotation.done) if record.rotation else None
    state["keys in use"] = (record.key_versions, rotation_progress)
    state["add-ons"] = record.cluster.all_addons
    # The version and the add-ons are blanked, because they are subjects of their own.
    other_cluster_settings = replace(record.cluster, kubernetes_version="", addons=())
    host_settings = {}
    for host in records.hosts():
        if host.run_modes or host.kubelet != HostKubelet() or host.overrides or host.pool:
            host_settings[host.name] = (host.run_modes, host.kubelet, host.overrides, host.pool)
    state["settings"] = (other_cluster_settings, host_settings)
    return state


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def record(directory: Path, content: bytes) -> None:
    """Keep the receipt of a backup that another coordinator's host has saved. Raises InvalidInput."""
    if len(content) > MAX_RECEIPT_BYTES:
        raise InvalidInput(f"the receipt has {len(content)} bytes, expected at most {MAX_RECEIPT_BYTES}")
    files.write(directory / RECEIPT, document.encode(document.decode(content, Receipt, "the receipt")), 0o600)


def last_backup(directory: Path, records: Records) -> BackupOverview | None:
    """Compare the last backup with the coordinator in `directory`; None if there is no readable receipt."""
    try:
        backed_up = document.decode((directory / RECEIPT).read_bytes(), Receipt, RECEIPT)
    except OSError, InvalidInput:
        return None
    current = receipt(_read_irreplaceable_keys(directory), records, now=0.0)
    return BackupOverview(
        backed_up.created,
        missing_keys=_new_or_changed(current.keys, backed_up.keys),
        changed=_new_or_changed(current.state, backed_up.state),
    )


def _read_irreplaceable_keys(directory: Path) -> dict[str, bytes]:
    keys = {}
    for path in (*directory.glob("pki/**/*"), *directory.glob("secrets/**/*"), directory / "s3-credentials"):
        name = path.relative_to(directory).as_posix()
        if file_status.is_file(path) and _is_irreplaceable_key(name):
            keys[name] = path.read_bytes()
    return keys


def _is_irreplaceable_key(name: str) -> bool:
    return name.startswith(_KEYS) and not name.startswith(_REPLACEABLE) and not name.endswith(".tmp")


def _new_or_changed(current: Mapping[str, str], backed_up: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(sorted(name for name, digest in current.items() if backed_up.get(name) != digest))
