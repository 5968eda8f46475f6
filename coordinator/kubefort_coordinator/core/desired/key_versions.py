"""Compute which versions of the cluster's keys are valid, cluster-wide and per host during a rotation. No I/O."""

from kubefort.model.settings.keys import SECRETS, SIGNING, STEPS, Key, KeyStep

from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

KEY_OF: dict[str, Key] = {secret: key for key, secrets in SECRETS.items() for secret in secrets}
_NEVER_ROTATED = (1,)
"""The valid versions of a key before its first rotation."""


def versions(record: ClusterRecord, key: Key, host: HostRecord | None = None) -> tuple[int, ...]:
    """Return a key's valid versions, the active one first, on `host` or (None) for a client of all hosts."""
    current = record.key_versions.get(key, 1)
    rotation = record.rotation
    if rotation is None or key not in rotation.keys:
        return (current,)
    new = current + 1
    finished_step = rotation.done if host is None else host.key_step  # "" before the first step
    versions_by_step = {"": (current,), "accept": (current, new), "use": (new, current), "drop": (new,)}
    return versions_by_step[finished_step]


def rotated_secrets(record: ClusterRecord, host: HostRecord) -> dict[str, tuple[int, ...]]:
    """Return secret name → valid versions, for each secret that is being rotated or has been rotated."""
    rotated = {}
    for name, key in KEY_OF.items():
        valid_versions = versions(record, key, host)
        if name == SIGNING and len(valid_versions) == 1:  # this file is needed only while two CAs are valid
            continue
        if valid_versions != _NEVER_ROTATED:
            rotated[name] = valid_versions
    return rotated


def rotated_keys(record: ClusterRecord, host: HostRecord) -> dict[Key, tuple[int, ...]]:
    """Return key → valid versions on a host, for each key that is being rotated or has been rotated."""
    versions_by_key = {key: versions(record, key, host) for key in SECRETS}
    return {key: valid_versions for key, valid_versions in versions_by_key.items() if valid_versions != _NEVER_ROTATED}


def rotating_keys(record: ClusterRecord, host: HostRecord) -> tuple[Key, ...]:
    """Return the keys that have two valid versions on a host."""
    return tuple(key for key in SECRETS if len(versions(record, key, host)) > 1)


def has_reached_step(host: HostRecord, step: KeyStep) -> bool:
    """Return whether a host is at this rotation step or a later one."""
    return STEPS.index(host.key_step) >= STEPS.index(step)
