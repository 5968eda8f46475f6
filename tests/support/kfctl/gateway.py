"""A real TLS port in front of a simulated cluster's coordinator, for a kfctl that runs in a process of its own."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import grpc.aio
from google.protobuf.message_factory import GetMessageClass
from kfctl.api import credentials
from kubefort.pki import identity
from kubefort.v1 import control_pb2, fleet_pb2

from tests.explore.cluster import SimulatedCluster

_SERVICES = (
    control_pb2.DESCRIPTOR.services_by_name["ControlService"],
    fleet_pb2.DESCRIPTOR.services_by_name["FleetService"],
)


@contextlib.contextmanager
def serving(cluster: SimulatedCluster) -> Iterator[credentials.Operator]:
    """Yield the admin's configuration for the port.

    Calls take turns, and each runs the simulation to its end, so a stream must end by itself. The test must leave the
    cluster alone while kfctl runs.
    """
    ca, key, name = cluster.coordinator.pki.fleet_ca, identity.new_key(), identity.SERVER_NAME
    certificate = ca.sign(identity.new_csr(key, name), name, usages=("server",), dns_names=(name,))
    tls = grpc.ssl_server_credentials(
        [(key.encode(), certificate.encode())], ca.certificate.encode(), require_client_auth=True
    )
    with ThreadPoolExecutor(1) as thread:
        server = grpc.server(thread)
        for service in _SERVICES:
            handlers = {method.name: _handler(cluster, method) for method in service.methods}
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, handlers)])
        port = server.add_secure_port("127.0.0.1:0", tls)
        with patch("time.time", cluster.simulation.originals["time.time"]):  # gRPC waits until that time has come
            server.start()
        try:
            yield credentials.admitted(f"127.0.0.1:{port}", credentials.read(cluster.admin_config).identity)
        finally:
            server.stop(0).wait()


def _handler(cluster: SimulatedCluster, method: Any) -> grpc.RpcMethodHandler[Any, Any]:
    """On the wire, a single response is a stream of one."""
    return grpc.unary_stream_rpc_method_handler(
        partial(_forward, cluster, method),
        request_deserializer=GetMessageClass(method.input_type).FromString,
        response_serializer=GetMessageClass(method.output_type).SerializeToString,
    )


def _forward(cluster: SimulatedCluster, method: Any, request: Any, context: Any) -> Iterator[Any]:
    path = f"/{method.containing_service.full_name}/{method.name}"
    (certificate,) = context.auth_context()["x509_pem_cert"]
    channel = cluster.simulation.channel(certificate.decode(), [cluster.simulation.leader.address])
    responses = []

    async def call() -> None:
        if method.server_streaming:
            async for response in channel.unary_stream(path)(request):
                responses.append(response)
        else:
            responses.append(await channel.unary_unary(path)(request))

    try:
        cluster.do(call)
    except grpc.aio.AioRpcError as error:
        context.set_code(error.code())
        context.set_details(error.details())
    yield from responses
