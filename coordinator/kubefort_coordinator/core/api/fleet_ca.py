"""What the coordinator asks of agents and operators while the fleet CA is rotated, and how far they have got.

A client is admitted by the hash of its key, not only by its issuer. Every client replaces its key during a rotation.
Deleting the old hashes therefore also shuts out connections that were opened with a certificate from the old CA.
"""

import msgspec
from kubefort.errors import Refused
from kubefort.model.hosts.status import CertificateState
from kubefort.pki import fleet_ca, identity
from kubefort.pki.ca import key_id
from kubefort.v1 import fleet_pb2 as wire

from kubefort_coordinator.core.context import Coordinator

MAX_OPERATOR_KEYS = 32
"""How many new keys an operator may register in one rotation. Each copy of a kfctl.json registers one."""
MAX_REPLACED_KEYS = 32
"""Renewals are slow enough that a displaced agent retries before its key is forgotten."""


def trust(coordinator: Coordinator, key: str) -> wire.Trust:
    """Return what the client with the key hash `key` must trust, and whether it must replace that key."""
    return wire.Trust(ca=coordinator.pki.fleet_bundle, new_key=key in coordinator.records.fleet_ca().old_keys)


def trust_update(coordinator: Coordinator, key: str, trusted_digest: str) -> wire.Trust | None:
    """Return `trust` for an agent, or None if it has nothing to change or did not say which CA bundle it trusts."""
    wanted = trust(coordinator, key)
    if not trusted_digest:
        return None
    if wanted.new_key or trusted_digest != fleet_ca.digest(wanted.ca):
        return wanted
    return None


def confirm_host(coordinator: Coordinator, name: str, key: str) -> None:
    """Revoke a host's old keys once it connects with a new one, which proves that it has saved that one."""
    old_keys = coordinator.records.fleet_ca().old_keys
    if old_keys and key not in old_keys:
        host_keys = coordinator.records.require_host(name).key_hashes
        replace_host_keys(coordinator, name, tuple(host_key for host_key in host_keys if host_key not in old_keys))


def replace_host_keys(coordinator: Coordinator, name: str, keys: tuple[str, ...]) -> None:
    """Admit only `keys` for a host. Remember the others: an agent that still uses one did not renew it."""
    host = coordinator.records.require_host(name)
    replaced = (*host.replaced_keys, *(digest for digest in host.key_hashes if digest not in keys))
    coordinator.publisher.update_host(name, key_hashes=keys, replaced_keys=replaced[-MAX_REPLACED_KEYS:])


def confirm_operator(coordinator: Coordinator, name: str, key: str) -> None:
    """Record that an operator has called with a new key. The old keys stay valid for other copies of kfctl.json."""
    record = coordinator.records.fleet_ca()
    if record.step == "use" and key not in record.old_keys and name not in record.confirmed:
        coordinator.records.put_fleet_ca(msgspec.structs.replace(record, confirmed=(*record.confirmed, name)))


def add_operator_key(coordinator: Coordinator, name: str, key: str) -> None:
    """Admit the key that replaces an old key of an operator. Raises Refused if there are too many."""
    operator = coordinator.records.operator(name)
    old_keys = coordinator.records.fleet_ca().old_keys
    if operator is None or key in operator.key_hashes:
        return
    if len(set(operator.key_hashes) - old_keys) >= MAX_OPERATOR_KEYS:
        raise Refused(
            f"{name} has already registered {MAX_OPERATOR_KEYS} keys during this rotation of the fleet CA",
            "copy a kfctl.json that is already renewed",
        )
    coordinator.records.put_operator(msgspec.structs.replace(operator, key_hashes=(key, *operator.key_hashes)))
    coordinator.events.record("", "OperatorKeyReplaced", f"{name} has a new key, {key}, for the new fleet CA")


def certificates(coordinator: Coordinator) -> tuple[CertificateState, ...]:
    """Return the fleet CAs that the coordinator trusts, the older one first."""
    states: list[CertificateState] = []
    for index, pem in enumerate(fleet_ca.certificates(coordinator.pki.fleet_bundle)):
        ca = identity.load_certificate(pem)
        name = "fleet-ca" if index == 0 else "fleet-ca (2)"
        _, common_name = identity.subject_names(ca)
        not_before = ca.not_valid_before_utc.timestamp()
        not_after = ca.not_valid_after_utc.timestamp()
        states.append(CertificateState(name, common_name, key_id(pem), not_before, not_after))
    return tuple(states)
