"""Answer the requests that the coordinator makes in the course of an upgrade or a restore."""

from typing import TYPE_CHECKING

from kubefort.kubeadm.flags import CLIENT_PORT
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link.coordinator_client import CALL_TIMEOUT
from kubefort_agent.core.resources import secret
from kubefort_agent.system import Host
from kubefort_agent.system.network import loopback_delay

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub


async def hold_etcd_requests(stub: FleetServiceAsyncStub, request: fleet_pb2.HoldRequests) -> None:
    """Hold back the API server's requests to etcd until the coordinator has transferred etcd's leadership."""
    async with loopback_delay.held(CLIENT_PORT):
        await stub.Holding(fleet_pb2.HoldingRequest(id=request.id), timeout=CALL_TIMEOUT)


async def send_keys(host: Host, stub: FleetServiceAsyncStub, request: fleet_pb2.ReadKeys) -> None:
    """Send a restored coordinator those of the named secrets that this host has."""
    secrets = [fleet_pb2.HeldSecret(name=name, content=content) for name, content in secret.held(host, request.names)]
    await stub.ReportKeys(fleet_pb2.ReportKeysRequest(id=request.id, secrets=secrets), timeout=CALL_TIMEOUT)
