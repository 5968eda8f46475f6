"""Operators with a role, for tests against a real coordinator."""

from typing import Any

import grpc.aio
from kubefort.model import document
from kubefort.model.access import AuditEntry, OperatorRole
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.state.records.documents import OperatorRecord

from tests.support.coordinator.world import LONG, World


def add_operator(world: World, name: str, role: OperatorRole) -> Identity:
    key = identity.new_key()
    certificate = world.coordinator.pki.fleet_ca.sign(identity.new_csr(key, ""), name, (identity.OPERATORS,))
    world.coordinator.records.put_operator(OperatorRecord(name, (identity.certificate_hash(certificate),), role))
    return Identity(key, certificate, world.operator.ca)


async def status_of(call: Any) -> grpc.StatusCode:
    """Return the status with which a unary call ends."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


async def audit(world: World, user: str = "") -> list[AuditEntry]:
    """Return the first page of the audit log, oldest first."""
    async with world.control() as stub:
        answer = await stub.ReadAudit(control_pb2.ReadAuditRequest(user=user), timeout=LONG)
    return document.decode(answer.entries, list[AuditEntry], "the audit log")[::-1]
