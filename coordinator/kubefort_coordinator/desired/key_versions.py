"""Which versions of the cluster's keys count, for everybody and for one host on its way to the next. Pure."""

from __future__ import annotations

from kubefort.model.keys import SECRETS, SIGNING, STEPS, Key, KeyStep

from kubefort_coordinator.state.records import ClusterRecord, HostRecord

KEY_OF: dict[str, Key] = {secret: key for key, secrets in SECRETS.items() for secret in secrets}


def versions(record: ClusterRecord, key: Key, host: HostRecord | None = None) -> tuple[int, ...]:
    """The versions of a key that count, the one in use first: on a host, or (None) for whoever talks to all of them."""
    current, rotation = record.key_versions.get(key, 1), record.rotation
    if rotation is None or key not in rotation.keys:
        return (current,)
    new = current + 1
    by_step = {"": (current,), "accept": (current, new), "use": (new, current), "drop": (new,)}
    return by_step[rotation.done if host is None else host.key_step]


def rotated_secrets(record: ClusterRecord, host: HostRecord) -> dict[str, tuple[int, ...]]:
    """Secret → versions, of the secrets that are not (only) those that the cluster was made with."""
    found = {name: versions(record, key, host) for name, key in KEY_OF.items()}
    return {
        name: numbers for name, numbers in found.items() if numbers != (1,) and (name != SIGNING or len(numbers) > 1)
    }


def rotating_keys(record: ClusterRecord, host: HostRecord) -> tuple[Key, ...]:
    """The keys of which two versions count on a host."""
    return tuple(key for key in SECRETS if len(versions(record, key, host)) > 1)


def has_reached_step(host: HostRecord, step: KeyStep) -> bool:
    """Whether a host is at a step, or further."""
    return STEPS.index(host.key_step) >= STEPS.index(step)
