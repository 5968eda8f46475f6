"""ControlService as methods with documents in and out, and errors that a person can read."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import grpc
import grpc.aio
import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.health import NOT_SUPPORTED, ClusterHealth, Problem
from kubefort.model.log import LogLine, LogQuery
from kubefort.model.operation import OperationState, Plan
from kubefort.model.overview import Overview
from kubefort.model.status import Event
from kubefort.pki import identity
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

from kfctl.api import credentials, renewal
from kfctl.api.credentials import Operator
from kfctl.cli.options import run

T = TypeVar("T")

REQUEST_TIMEOUT_S = 30.0
START_S = 90.0
"""Before an etcd restore, the coordinator checks for up to 60 s which hosts are alive."""
COPY_TIMEOUT_S = 900.0


def as_user_error(error: grpc.aio.AioRpcError, address: str) -> KubefortError:
    """What the server meant; where there was no server to mean anything, its address and what to look at."""
    details = error.details() or ""
    if error.code() is grpc.StatusCode.UNAVAILABLE and "\n" not in details:
        why = details.rpartition(": ")[2]  # gRPC puts the system's reason last
        if "CERTIFICATE_VERIFY" in details:
            untimely = "has expired" in details or "not yet valid" in details
            clock = "its certificate is not valid at the time of this host's clock: look at `date`"
            why = clock if untimely else "its certificate is not of the expected authority"
        if "," in address:
            return Unavailable(
                f"none of the coordinators at {address} answers",
                "one leads within 15 s where etcd has a quorum: see `systemctl status kubefort-coordinator` there. "
                "Where etcd is lost or full: `kfctl coordinator store sqlite --force` on one of their hosts",
            )
        return Unavailable(
            f"the coordinator at {address} does not answer" + (f" ({why})" if why else ""),
            "see `systemctl status kubefort-coordinator` on its host, and whether a firewall is in between; "
            "how a host itself is, `kfctl doctor` says there",
        )
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return Unavailable(f"the coordinator at {address} did not answer in time", "try again")
    return identity.as_error(error)


class Client:
    """A connection to the coordinator; an asynchronous context manager."""

    def __init__(self, who: Operator) -> None:
        self.operator, self.address = who, who.address
        self._channel = identity.channel(who.address, who.identity)
        self._stub = ControlServiceStub(self._channel)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    async def _call(self, call: Awaitable[T]) -> T:
        try:
            return await call
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, self.address) from error

    async def overview(self) -> Overview:
        answer = await self._call(self._stub.GetOverview(wire.GetOverviewRequest(), timeout=REQUEST_TIMEOUT_S))
        return document.decode(answer.overview, Overview, "the coordinator's overview")

    async def checked_overview(self) -> Overview:
        """Return the overview after the coordinator has checked hosts, nodes and add-ons. `health` is never None."""
        answer = await self._call(
            self._stub.GetOverview(wire.GetOverviewRequest(check_health=True), timeout=REQUEST_TIMEOUT_S)
        )
        overview = document.decode(answer.overview, Overview, "the coordinator's overview")
        if overview.health is not None:
            return overview
        message, detail = "add-ons, cluster DNS and Services were not checked", "the coordinator is older than kfctl"
        problem = Problem(NOT_SUPPORTED, message, detail, "kfctl self-upgrade VERSION", severity="warning")
        return msgspec.structs.replace(overview, health=ClusterHealth((problem,)))

    async def start(self, kind: str, arguments: Document, dry_run: bool = False) -> OperationState:
        request = wire.StartOperationRequest(kind=kind, arguments=document.encode(arguments), dry_run=dry_run)
        answer = await self._call(self._stub.StartOperation(request, timeout=START_S))
        return _operation(answer.operation)

    async def start_plan(self, kind: str, arguments: Document, dry_run: bool = False) -> Plan:
        """Ask the coordinator to plan a request that needs several operations and, unless `dry_run`, to queue them."""
        request = wire.StartPlanRequest(kind=kind, arguments=document.encode(arguments), dry_run=dry_run)
        answer = await self._call(self._stub.StartPlan(request, timeout=START_S))
        return document.decode(answer.plan, Plan, "the coordinator's plan")

    async def abort(self, id: str) -> OperationState:
        answer = await self._call(
            self._stub.AbortOperation(wire.AbortOperationRequest(id=id), timeout=REQUEST_TIMEOUT_S)
        )
        return _operation(answer.operation)

    async def pause(self, id: str) -> OperationState:
        """End an operation when its phase has ended."""
        request = wire.AbortOperationRequest(id=id, pause=True)
        return _operation((await self._call(self._stub.AbortOperation(request, timeout=REQUEST_TIMEOUT_S))).operation)

    async def resume(self, id: str, ignored: tuple[str, ...] = ()) -> OperationState:
        """Take an operation up again; `ignored` preflight checks stand in place of the earlier ones, if any."""
        request = wire.ResumeOperationRequest(id=id, ignored_checks=ignored)
        answer = await self._call(self._stub.ResumeOperation(request, timeout=REQUEST_TIMEOUT_S))
        return _operation(answer.operation)

    async def states(self, id: str) -> AsyncIterator[OperationState]:
        """States of an operation until it ends."""
        try:
            async for answer in self._stub.WatchOperation(wire.WatchOperationRequest(id=id)):
                yield _operation(answer.operation)
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, self.address) from error

    async def events(self, host: str, follow: bool) -> AsyncIterator[Event]:
        try:
            async for answer in self._stub.WatchEvents(wire.WatchEventsRequest(host=host, follow=follow)):
                yield document.decode(answer.event, Event, "an event")
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, self.address) from error

    async def log(self, host: str, query: LogQuery) -> AsyncIterator[tuple[LogLine, ...]]:
        """Lines of a component's log, a portion at a time."""
        request = wire.ReadLogRequest(host=host, query=document.encode(query))
        try:
            async for answer in self._stub.ReadLog(request):
                yield document.decode(answer.lines, tuple[LogLine, ...], f"the log from {host}")
        except grpc.aio.AioRpcError as error:
            raise as_user_error(error, self.address) from error

    async def create_token(self, role: str, lifetime_s: float, uses: int) -> wire.CreateTokenResponse:
        request = wire.CreateTokenRequest(role=role, lifetime_s=lifetime_s, uses=uses)
        return await self._call(self._stub.CreateToken(request, timeout=REQUEST_TIMEOUT_S))

    async def tokens(self) -> list[wire.Token]:
        return list(
            (await self._call(self._stub.ListTokens(wire.ListTokensRequest(), timeout=REQUEST_TIMEOUT_S))).tokens
        )

    async def delete_token(self, id: str) -> None:
        await self._call(self._stub.DeleteToken(wire.DeleteTokenRequest(id=id), timeout=REQUEST_TIMEOUT_S))

    async def add_bundle(self, directory: str) -> str:
        """`folder` is an absolute path on the coordinator's host; returns the Kubernetes version."""
        request = wire.AddBundleRequest(directory=directory)
        return (await self._call(self._stub.AddBundle(request, timeout=COPY_TIMEOUT_S))).kubernetes_version

    async def bundles(self) -> list[wire.Bundle]:
        return list(
            (await self._call(self._stub.ListBundles(wire.ListBundlesRequest(), timeout=REQUEST_TIMEOUT_S))).bundles
        )

    async def operators(self) -> list[wire.Operator]:
        request = wire.ListOperatorsRequest()
        return list((await self._call(self._stub.ListOperators(request, timeout=REQUEST_TIMEOUT_S))).operators)

    async def revoke_operator(self, name: str) -> None:
        await self._call(self._stub.RevokeOperator(wire.RevokeOperatorRequest(name=name), timeout=REQUEST_TIMEOUT_S))

    async def revoke_host(self, name: str) -> None:
        await self._call(self._stub.RevokeHost(wire.RevokeHostRequest(name=name), timeout=REQUEST_TIMEOUT_S))

    async def pause_host(self, name: str, seconds: float) -> None:
        """0: end a host's pause."""
        request = wire.PauseHostRequest(name=name, seconds=seconds)
        await self._call(self._stub.PauseHost(request, timeout=2 * REQUEST_TIMEOUT_S))

    async def renew(self, csr: str) -> str:
        """A new certificate (PEM) of the operator who asks."""
        request = fleet_pb2.RenewIdentityRequest(csr=csr)
        answer = await self._call(FleetServiceStub(self._channel).RenewIdentity(request, timeout=REQUEST_TIMEOUT_S))
        return answer.certificate

    async def kubeconfig(self, csr: str) -> wire.IssueKubeconfigResponse:
        request = wire.IssueKubeconfigRequest(csr=csr)
        return await self._call(self._stub.IssueKubeconfig(request, timeout=REQUEST_TIMEOUT_S))


def _operation(data: bytes) -> OperationState:
    return document.decode(data, OperationState, "the coordinator's operation")


@contextlib.asynccontextmanager
async def connect(config: Path) -> AsyncIterator[Client]:
    """A client with kfctl.json's identity, which is kept valid; raises Refused where it has ended."""
    who = credentials.load(config)
    old = who.renew_from <= time.time()
    if old and who.identity.lifetime_remaining <= 0:
        raise Refused(
            f"the operator's certificate in {config} ended at {who.identity.expires:%Y-%m-%d %H:%M} UTC",
            "on the coordinator's host, as root, `kfctl init` makes a new one; elsewhere, copy that host's kfctl.json",
        )
    async with Client(who) as client:
        if old:
            await renewal.renew(who, client.renew, config)
        yield client


def call(config: Path, question: Callable[[Client], Awaitable[T]]) -> T:
    """The coordinator's answer to a command that asks one thing."""

    async def asking() -> T:
        async with connect(config) as client:
            return await question(client)

    return run(asking())
