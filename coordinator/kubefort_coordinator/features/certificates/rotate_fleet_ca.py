"""The rotate-fleet-ca operation: replace the CA of the coordinator, the agents and the operators.

    step   signs clients   signs the server   the coordinator trusts   clients trust
    use    new             old                both                     old, then both
    drop   new             new                new                      both, then new

The server certificate changes last, so that a client that knows only the old CA can catch up until then. Every state
in between works for any length of time, so the operation can be aborted anywhere.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.operations.operation import RotateFleetCAArguments
from kubefort.model.text import format_names
from kubefort.pki import fleet_ca

from kubefort_coordinator.core.checks import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import OperationType, Preview
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import FleetCARecord, HostRecord
from kubefort_coordinator.features.replication.store_phases import ROOT

NAME = "rotate-fleet-ca"
_NAMED = 10
"""How many hosts a progress line names."""


@dataclass(frozen=True)
class CreateCA(Phase):
    """Start a rotation, unless an earlier operation left one unfinished."""

    name: ClassVar[str] = "create-fleet-ca"
    title: ClassVar[str] = "Create the new fleet CA"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        record = records.fleet_ca()
        if not record.step:
            clocks.require_undisputed(coordinator, "create a fleet CA")
            coordinator.pki.ensure_next_fleet_ca()
            keys = (
                *(host.key_hashes for host in records.hosts()),
                *(operator.key_hashes for operator in records.operators()),
            )
            records.put_fleet_ca(FleetCARecord(record.version, "use", frozenset().union(*keys)))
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
    if (who := coordinator.pki.next_local_operator()) is None:
        return
    if (operator := coordinator.records.operator(who.common_name)) is not None:  # otherwise it was revoked
        keys = tuple(dict.fromkeys((who.key_hash, *operator.key_hashes)))
        coordinator.records.put_operator(msgspec.structs.replace(operator, key_hashes=keys))
    coordinator.pki.save_local_operator(who)


@dataclass(frozen=True)
class ReissueRequester(Phase):
    """Wait for the kfctl that started the operation, so that a rotation cannot lock every administrator out."""

    name: ClassVar[str] = "reissue-requester"
    title: ClassVar[str] = "Reissue your operator certificate"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        record = coordinator.records.fleet_ca()
        states = (operation.state for operation in records.operations())
        requester = next(
            (state.requested_by for state in states if state.kind == NAME and state.status == "running"), ""
        )
        operator = records.operator(requester.removeprefix("operator/"))
        if record.step != "use" or operator is None or operator.name in record.confirmed:
            return DONE
        return Wait(f"{operator.name} to run any kfctl command")


@dataclass(frozen=True)
class ReissueHosts(Phase):
    name: ClassVar[str] = "reissue-hosts"
    title: ClassVar[str] = "Give every host the new CA, and a certificate for a new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if waiting := _with_old_keys(coordinator):
            return _wait(coordinator, waiting, "to get a new certificate")
        if names := _not_renewed(coordinator):
            return Done(f"operators that have not renewed yet: {', '.join(names)}")
        return DONE


@dataclass(frozen=True)
class RetireOldCA(Phase):
    """Switch the server certificate, and revoke the old keys and the join tokens, in one transaction."""

    name: ClassVar[str] = "retire-fleet-ca"
    title: ClassVar[str] = "Reissue the coordinator's certificate and retire the old CA"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        record = coordinator.records.fleet_ca()
        if record.step == "use":
            if waiting := _with_old_keys(coordinator):  # readmitted with its old key since the previous phase
                return _wait(coordinator, waiting, "to get a new certificate")
            self._retire(coordinator, record)
        coordinator.pki.update_local_operator_ca()
        _wake_sessions(coordinator)
        lost = {
            "operators that need a new kfctl.json": [
                operator.name for operator in records.operators() if not operator.key_hashes
            ],
            "hosts that need `kfctl node readmit`": [host.name for host in records.hosts() if not host.key_hashes],
        }
        return Done("; ".join(f"{what}: {', '.join(names)}" for what, names in lost.items() if names))

    def _retire(self, coordinator: Coordinator, record: FleetCARecord) -> None:
        def new(keys: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(key for key in keys if key not in record.old_keys)

        records = coordinator.records
        with coordinator.publisher.transaction():
            for host in records.hosts():
                records.put_host(msgspec.structs.replace(host, key_hashes=new(host.key_hashes)))
            for operator in records.operators():
                records.put_operator(msgspec.structs.replace(operator, key_hashes=new(operator.key_hashes)))
            for token in records.tokens():  # their join commands pin the old CA, whose thief could collect them
                records.delete_token(token.id)
            records.put_fleet_ca(FleetCARecord(record.version + 1, "drop"))
        message = f"retired the old fleet CA; the CA certificate hash is now {coordinator.pki.ca_cert_hash}"
        coordinator.events.record("", "FleetCARotated", message)


@dataclass(frozen=True)
class DropOldCA(Phase):
    name: ClassVar[str] = "drop-fleet-ca"
    title: ClassVar[str] = "Remove the old CA from every host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = fleet_ca.digest(coordinator.pki.fleet_bundle)
        waiting = [
            host.name for host in _hosts(coordinator) if coordinator.sessions.session(host.name).trusts != wanted
        ]
        if waiting:
            return _wait(coordinator, waiting, "to stop trusting the old CA")
        coordinator.records.put_fleet_ca(FleetCARecord(coordinator.records.fleet_ca().version))
        return DONE


def _hosts(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that can still connect. The others get the new CA when they are readmitted.

    A certificate counts as expired only if hosts confirm the clock. Otherwise a wrong clock would lock its host out.
    """
    now = coordinator.clock() if clocks.compare(coordinator).confirmed else 0.0
    return [host for host in coordinator.records.hosts() if host.identity(now) == "valid"]


def _with_old_keys(coordinator: Coordinator) -> list[str]:
    old = coordinator.records.fleet_ca().old_keys
    return [host.name for host in _hosts(coordinator) if not old.isdisjoint(host.key_hashes)]


def _not_renewed(coordinator: Coordinator) -> list[str]:
    record = coordinator.records.fleet_ca()
    operators = (operator for operator in coordinator.records.operators() if operator.key_hashes)
    return [
        operator.name for operator in operators if not record.step or record.old_keys.issuperset(operator.key_hashes)
    ]


def _offline(coordinator: Coordinator, names: list[str]) -> list[str]:
    return [name for name in names if not coordinator.sessions.session(name).connections]


def _wait(coordinator: Coordinator, names: list[str], what: str) -> Wait:
    gone = [name for name in names if coordinator.sessions.disconnected_for(name) > 15.0]  # agents reconnect to switch
    advice = f" (not connected: {format_names(gone, _NAMED)}; to continue without a host, run `kfctl node revoke HOST`)"
    return Wait(f"{format_names(names, _NAMED)} {what}{advice if gone else ''}")


def phases(arguments: RotateFleetCAArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    use = (CreateCA(), ReissueRequester(), ReissueHosts())
    return use if arguments.until == "use" else (*use, RetireOldCA(), DropOldCA())


def warnings(arguments: RotateFleetCAArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    found = []
    step = coordinator.records.fleet_ca().step
    needed = _with_old_keys(coordinator) if step == "use" else [host.name for host in _hosts(coordinator)]
    if offline := _offline(coordinator, needed):
        found.append(f"the rotation waits for hosts that are not connected: {format_names(offline, _NAMED)}")
    if not step:
        root = f"; that of {ROOT} is in every backup" if coordinator.records.operator(ROOT) else ""
        found.append(f"a stolen operator or host key can renew itself during the rotation, so revoke it first{root}")
    if arguments.until == "drop" and step != "drop":
        names = _not_renewed(coordinator)
        found.append(
            "apart from the one in use, every kfctl.json that has not been renewed stops working"
            + (f" (not renewed yet: {', '.join(names)})" if names else "")
            + "; to renew them, run this command with --until use, then any kfctl command with each file"
        )
        now = coordinator.clock()
        if tokens := [
            token.id for token in coordinator.records.tokens() if token.uses_left > 0 and token.expires > now
        ]:
            ids = format_names(tokens, _NAMED)
            found.append(f"these join tokens are deleted, because their join commands pin the old CA: {ids}")
        found.append(
            "hosts do not trust a coordinator restored from an earlier backup; "
            "take a new backup afterwards, and keep the new CA certificate hash"
        )
    return tuple(found)


OPERATION_TYPE: OperationType[RotateFleetCAArguments] = OperationType(
    name=NAME,
    arguments=RotateFleetCAArguments,
    title=lambda arguments: "Rotate the fleet CA",
    phases=phases,
    needs=concurrency.ROLLING,
    preview=Preview(warnings=warnings),
)
