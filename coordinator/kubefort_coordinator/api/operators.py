"""The RPCs of the control service that manage operators and read the audit log."""

from __future__ import annotations

import math
from typing import Any

from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.pki import identity
from kubefort.v1 import control_pb2 as wire
from kubefort.v1.control_pb2_grpc import ControlServiceServicer

from kubefort_coordinator.api.authorization import CALLER
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.pki import operators
from kubefort_coordinator.state.records import OperatorRecord

PAGE = 1000
"""The largest number of audit entries in one response."""


class OperatorCalls(ControlServiceServicer):
    """The base of Control."""

    _coordinator: Coordinator

    async def ListOperators(self, request: wire.ListOperatorsRequest, context: Any) -> wire.ListOperatorsResponse:
        own = CALLER.get().name
        return wire.ListOperatorsResponse(
            operators=[
                wire.Operator(
                    name=each.name,
                    keys=len(each.key_hashes),
                    caller=each.name == own,
                    role=each.role,
                    created_by=each.created_by,
                )
                for each in self._coordinator.records.operators()
            ]
        )

    async def CreateOperator(self, request: wire.CreateOperatorRequest, context: Any) -> wire.CreateOperatorResponse:
        coordinator, name, role, who = self._coordinator, request.name, operators.parse_role(request.role), CALLER.get()
        operators.check_new(coordinator.records, name)
        certificate = coordinator.pki.fleet_ca.sign(request.csr, name, (identity.OPERATORS,))
        if request.dry_run:
            return wire.CreateOperatorResponse()
        key_hash = identity.certificate_hash(certificate)
        coordinator.records.put_operator(OperatorRecord(name, (key_hash,), role, created_by=who.name))
        coordinator.events.record("", "OperatorCreated", f"{who.name} created {name} with the role {role}")
        return wire.CreateOperatorResponse(certificate=certificate)

    async def SetOperatorRole(self, request: wire.SetOperatorRoleRequest, context: Any) -> wire.SetOperatorRoleResponse:
        records, role = self._coordinator.records, operators.parse_role(request.role)
        tokens = operators.set_role(records, request.name, role, force=request.force, dry_run=request.dry_run)
        if not request.dry_run:
            message = f"{CALLER.get().name} gave {request.name} the role {role}"
            self._coordinator.events.record("", "OperatorRoleChanged", message)
        return wire.SetOperatorRoleResponse(deleted_tokens=tokens)

    async def RevokeOperator(self, request: wire.RevokeOperatorRequest, context: Any) -> wire.RevokeOperatorResponse:
        records = self._coordinator.records
        tokens = operators.set_role(records, request.name, None, force=request.force, dry_run=request.dry_run)
        if not request.dry_run:
            message = f"{CALLER.get().name} revoked {request.name}"
            self._coordinator.events.record("", "OperatorRevoked", message, warning=True)
        created = [each.name for each in records.operators() if each.created_by == request.name]
        return wire.RevokeOperatorResponse(deleted_tokens=tokens, created_operators=created)

    async def ReadAudit(self, request: wire.ReadAuditRequest, context: Any) -> wire.ReadAuditResponse:
        if request.limit < 0:
            raise InvalidInput(f"the limit is {request.limit}, expected 0 or more")
        before = (math.inf, "")
        if request.page:
            before = document.decode(request.page, tuple[float, str], "the page of the audit log")
        limit = min(request.limit or PAGE, PAGE)
        found = await self._coordinator.audit.read(request.user, request.since, before, limit + 1)
        entries = found[:limit]
        following = document.encode((entries[-1].time, entries[-1].id)) if len(found) > limit else b""
        return wire.ReadAuditResponse(entries=document.encode(entries), next_page=following)
