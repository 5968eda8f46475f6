"""The rotate-fleet-ca operation: replace the CA of the coordinator, the agents and the operators.

    step   signs clients   signs the server   the coordinator trusts   clients trust
    use    new             old                both                     old, then both
    drop   new             new                new                      both, then new

The server certificate changes last, so that a client that knows only the old CA can catch up until then. Every state
in between works for any length of time, so the operation can be aborted anywhere.
"""

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.operations.operation import RotateFleetCAArguments
from kubefort.model.text import format_names
from kubefort.pki import fleet_ca

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import OperationType, Preview
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import FleetCARecord, HostRecord, OperatorRecord
from kubefort_coordinator.lifecycle.replication.store_phases import ROOT

NAME = "rotate-fleet-ca"
_MAX_LISTED_NAMES = 10
"""How many hosts a progress line names."""
_RECONNECT_S = 15.0
"""Agents reconnect to switch certificates, so a host counts as not connected only after this many seconds."""


@dataclass(frozen=True)
class CreateCA(Phase):
    """Start a rotation, unless an earlier operation left one unfinished."""

    name: ClassVar[str] = "create-fleet-ca"
    title: ClassVar[str] = "Create the new fleet CA"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        record = records.fleet_ca()
        if not record.step:  # no rotation has begun
            clocks.require_undisputed(coordinator, "create a fleet CA")
            coordinator.pki.ensure_next_fleet_ca()
            old_keys: set[str] = set()
            for host in records.hosts():
                old_keys.update(host.key_hashes)
            for operator in records.operators():
                old_keys.update(operator.key_hashes)
            records.put_fleet_ca(FleetCARecord(record.version, step="use", old_keys=frozenset(old_keys)))
        # The step is "use" if the rotation has just begun, or if an earlier run got this far.
        if records.fleet_ca().step == "use":
            _reissue_local_operator(coordinator)
        _wake_sessions(coordinator)
        return DONE


def _wake_sessions(coordinator: Coordinator) -> None:
    """Make each session send its agent the current CA bundle."""
    for host in coordinator.records.hosts():
        coordinator.publisher.notifier(host.name).notify()


def _reissue_local_operator(coordinator: Coordinator) -> None:
    """Replace the key of root on the coordinator hosts, which is replicated and is in every backup."""
    new_identity = coordinator.pki.next_local_operator()
    if new_identity is None:
        return
    operator = coordinator.records.operator(new_identity.common_name)
    if operator is not None:  # otherwise it was revoked
        key_hashes = tuple(dict.fromkeys((new_identity.key_hash, *operator.key_hashes)))
        coordinator.records.put_operator(msgspec.structs.replace(operator, key_hashes=key_hashes))
    coordinator.pki.save_local_operator(new_identity)


@dataclass(frozen=True)
class ReissueRequester(Phase):
    """Wait for the kfctl that started the operation, so that a rotation cannot lock every administrator out."""

    name: ClassVar[str] = "reissue-requester"
    title: ClassVar[str] = "Reissue your operator certificate"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.fleet_ca()
        operator = _requester(coordinator)
        if record.step != "use" or operator is None or operator.name in record.confirmed:
            return DONE
        return Wait(f"{operator.name} to run any kfctl command")


def _requester(coordinator: Coordinator) -> OperatorRecord | None:
    """Return the operator who started the running rotation, or None if there is no such operator."""
    for operation in coordinator.records.operations():
        state = operation.state
        if state.kind == NAME and state.status == "running":
            return coordinator.records.operator(state.requested_by.removeprefix("operator/"))
    return None


@dataclass(frozen=True)
class ReissueHosts(Phase):
    name: ClassVar[str] = "reissue-hosts"
    title: ClassVar[str] = "Give every host the new CA, and a certificate for a new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if waiting := _hosts_with_old_keys(coordinator):
            return _wait_for_hosts(coordinator, waiting, "to get a new certificate")
        if names := _operators_not_renewed(coordinator):
            return Done(f"operators that have not renewed yet: {', '.join(names)}")
        return DONE


@dataclass(frozen=True)
class RetireOldCA(Phase):
    """Switch the server certificate, and revoke the old keys and the join tokens, in one transaction."""

    name: ClassVar[str] = "retire-fleet-ca"
    title: ClassVar[str] = "Reissue the coordinator's certificate and retire the old CA"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        record = records.fleet_ca()
        # At the step "drop", an earlier run has already retired the CA, and only the rest is repeated.
        if record.step == "use":
            # A host may have been readmitted with its old key since the previous phase.
            if waiting := _hosts_with_old_keys(coordinator):
                return _wait_for_hosts(coordinator, waiting, "to get a new certificate")
            self._retire(coordinator, record)
        coordinator.pki.update_local_operator_ca()
        _wake_sessions(coordinator)

        notes = []
        # An operator or a host without `key_hashes` has no key left that the coordinator accepts.
        if locked_out_operators := [operator.name for operator in records.operators() if not operator.key_hashes]:
            notes.append(f"operators that need a new kfctl.json: {', '.join(locked_out_operators)}")
        if locked_out_hosts := [host.name for host in records.hosts() if not host.key_hashes]:
            notes.append(f"hosts that need `kfctl node readmit`: {', '.join(locked_out_hosts)}")
        return Done("; ".join(notes))

    def _retire(self, coordinator: Coordinator, record: FleetCARecord) -> None:
        def without_old_keys(key_hashes: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(key_hash for key_hash in key_hashes if key_hash not in record.old_keys)

        records = coordinator.records
        with coordinator.publisher.transaction():
            for host in records.hosts():
                records.put_host(msgspec.structs.replace(host, key_hashes=without_old_keys(host.key_hashes)))
            for operator in records.operators():
                records.put_operator(
                    msgspec.structs.replace(operator, key_hashes=without_old_keys(operator.key_hashes))
                )
            # Join commands pin the old CA, so an attacker who has stolen that CA could collect their tokens.
            for token in records.tokens():
                records.delete_token(token.id)
            records.put_fleet_ca(FleetCARecord(record.version + 1, step="drop"))
        message = f"retired the old fleet CA; the CA certificate hash is now {coordinator.pki.ca_cert_hash}"
        coordinator.events.record("", "FleetCARotated", message)


@dataclass(frozen=True)
class DropOldCA(Phase):
    name: ClassVar[str] = "drop-fleet-ca"
    title: ClassVar[str] = "Remove the old CA from every host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new_bundle_digest = fleet_ca.digest(coordinator.pki.fleet_bundle)
        waiting = [
            host.name
            for host in _hosts_with_valid_identity(coordinator)
            if coordinator.sessions.session(host.name).trusts != new_bundle_digest
        ]
        if waiting:
            return _wait_for_hosts(coordinator, waiting, "to stop trusting the old CA")
        coordinator.records.put_fleet_ca(FleetCARecord(coordinator.records.fleet_ca().version))
        return DONE


def _hosts_with_valid_identity(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that can still connect. The others get the new CA when they are readmitted.

    A certificate counts as expired only if hosts confirm the clock. Otherwise a wrong clock would lock its host out.
    """
    hosts = coordinator.records.hosts()
    if not clocks.compare(coordinator).confirmed:
        return [host for host in hosts if host.identity(coordinator.clock()) != "revoked"]
    now = coordinator.clock()
    return [host for host in hosts if host.identity(now) == "valid"]


def _hosts_with_old_keys(coordinator: Coordinator) -> list[str]:
    old_keys = coordinator.records.fleet_ca().old_keys
    return [host.name for host in _hosts_with_valid_identity(coordinator) if not old_keys.isdisjoint(host.key_hashes)]


def _operators_not_renewed(coordinator: Coordinator) -> list[str]:
    """Return the operators that have keys, but none from the new CA. Before a rotation, that is all of them."""
    record = coordinator.records.fleet_ca()
    operators = [operator for operator in coordinator.records.operators() if operator.key_hashes]
    if not record.step:
        return [operator.name for operator in operators]
    return [operator.name for operator in operators if record.old_keys.issuperset(operator.key_hashes)]


def _offline(coordinator: Coordinator, names: list[str]) -> list[str]:
    return [name for name in names if not coordinator.sessions.session(name).connections]


def _wait_for_hosts(coordinator: Coordinator, names: list[str], action: str) -> Wait:
    """Return a Wait for these hosts to do `action`, with advice about those that are not connected."""
    waiting_for = f"{format_names(names, _MAX_LISTED_NAMES)} {action}"
    if disconnected := [name for name in names if coordinator.sessions.disconnected_for(name) > _RECONNECT_S]:
        listed = format_names(disconnected, _MAX_LISTED_NAMES)
        waiting_for += f" (not connected: {listed}; to continue without a host, run `kfctl node revoke HOST`)"
    return Wait(waiting_for)


def phases(arguments: RotateFleetCAArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    use_phases = (CreateCA(), ReissueRequester(), ReissueHosts())
    return use_phases if arguments.until == "use" else (*use_phases, RetireOldCA(), DropOldCA())


def warnings(arguments: RotateFleetCAArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    lines = []
    step = coordinator.records.fleet_ca().step
    if step == "use":
        awaited_hosts = _hosts_with_old_keys(coordinator)
    else:
        awaited_hosts = [host.name for host in _hosts_with_valid_identity(coordinator)]
    if offline := _offline(coordinator, awaited_hosts):
        lines.append(f"the rotation waits for hosts that are not connected: {format_names(offline, _MAX_LISTED_NAMES)}")
    if not step:  # no rotation has begun
        warning = "a stolen operator or host key can renew itself during the rotation, so revoke it first"
        if coordinator.records.operator(ROOT):
            warning += f"; that of {ROOT} is in every backup"
        lines.append(warning)
    if arguments.until == "drop" and step != "drop":
        lines += _retirement_warnings(coordinator)
    return tuple(lines)


def _retirement_warnings(coordinator: Coordinator) -> list[str]:
    """Return warnings about what stops working when the old CA is retired."""
    operators = _operators_not_renewed(coordinator)
    not_renewed = f" (not renewed yet: {', '.join(operators)})" if operators else ""
    lines = []
    lines.append(
        f"apart from the one in use, every kfctl.json that has not been renewed stops working{not_renewed}"
        "; to renew them, run this command with --until use, then any kfctl command with each file"
    )
    now = coordinator.clock()
    usable_tokens = [token.id for token in coordinator.records.tokens() if token.uses_left > 0 and token.expires > now]
    if usable_tokens:
        ids = format_names(usable_tokens, _MAX_LISTED_NAMES)
        lines.append(f"these join tokens are deleted, because their join commands pin the old CA: {ids}")
    lines.append(
        "hosts do not trust a coordinator restored from an earlier backup; "
        "take a new backup afterwards, and keep the new CA certificate hash"
    )
    return lines


OPERATION_TYPE: OperationType[RotateFleetCAArguments] = OperationType(
    name=NAME,
    arguments=RotateFleetCAArguments,
    title=lambda arguments: "Rotate the fleet CA",
    phases=phases,
    needs=concurrency.ROLLING,
    preview=Preview(warnings=warnings),
)
