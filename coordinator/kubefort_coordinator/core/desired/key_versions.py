"""Compute which versions of the cluster's keys are valid, cluster-wide and per host during a rotation. No I/O."""

from __future__ import annotations

from kubefort.model.settings.keys import SECRETS, SIGNING, STEPS, Key, KeyStep

from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

KEY_OF: dict[str, Key] = {secret: key for key, secrets in SECRETS.items() for secret in secrets}


def versions(record: ClusterRecord, key: Key, host: HostRecord | None = None) -> tuple[int, ...]:
    """Return a key's valid versions, the active one first, on `host` or (None) for a client of all hosts."""
    current = record.key_versions.get(key, 1)
    rotation = record.rotation
    if rotation is None or key not in rotation.keys:
        return (current,)
    new = current + 1
    by_step = {"": (current,), "accept": (current, new), "use": (new, current), "drop": (new,)}
    return by_step[rotation.done if host is None else host.key_step]


def rotated_secrets(record: ClusterRecord, host: HostRecord) -> dict[str, tuple[int, ...]]:
    """Return secret name → valid versions, for each secret that is being rotated or has been rotated."""
    found = {name: versions(record, key, host) for name, key in KEY_OF.items()}
    return {
        name: numbers for name, numbers in found.items() if numbers != (1,) and (name != SIGNING or len(numbers) > 1)
    }


def rotated_keys(record: ClusterRecord, host: HostRecord) -> dict[Key, tuple[int, ...]]:
    """Return key → valid versions on a host, for each key that is being rotated or has been rotated."""
    return {key: numbers for key in SECRETS if (numbers := versions(record, key, host)) != (1,)}


def rotating_keys(record: ClusterRecord, host: HostRecord) -> tuple[Key, ...]:
    """Return the keys that have two valid versions on a host."""
    return tuple(key for key in SECRETS if len(versions(record, key, host)) > 1)


def has_reached_step(host: HostRecord, step: KeyStep) -> bool:
    """Return whether a host is at this rotation step or a later one."""
    return STEPS.index(host.key_step) >= STEPS.index(step)
