"""Fuzz every RPC of a real coordinator over TLS, as each kind of caller. etcd and Kubernetes are simulated.

A crash is an exception that the coordinator did not expect, or output that kfctl cannot show afterwards. A call is
unauthorised if it gets past the access check although CALLERS forbids it, if its answer contains a secret that the
caller may not see, or if state changes that the caller may not change.
"""

import asyncio
import contextlib
import logging
import re
import sys
import time
from collections.abc import Iterator, MutableMapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import grpc.aio
import msgspec
import structlog
from kfctl.output import certificates, status, vip
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts.status import Event
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.state.records.documents import OperatorRecord
from kubefort_coordinator.core.util.budget import TokenBucket

from tests.explore.bundles import bundle
from tests.fuzz import messages
from tests.fuzz.inputs import HOSTS, VALID, Inputs
from tests.fuzz.result import Result
from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.fleet.agents import SimulatedFleet
from tests.support.fleet.cluster import NEW, FleetControlPlane, store_joined

SECRET = "planted-secret"
KEY = "PRIVATE KEY"
CONCURRENT_CALLS = 8
TIMEOUT_S = 0.3
"""How long to wait for the answer to an allowed call. Many calls wait for an event that never comes."""
REJECTED = (
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
)
_QUOTA = Limits().operator
UNTHROTTLED = Limits(
    unauthenticated=_QUOTA,
    host=_QUOTA,
    viewer=_QUOTA,
    viewer_share=1e6,
    turn_s=0.0,
    authenticate_s=3600.0,
    answer_s=3600.0,
)
"""With the usual limits, most messages would wait instead of reaching the code. The limits have their own tests."""
_UNSAFE = re.compile("[\0-\t\x0b-\x1f\x7f-\x9f\u202e]")


@dataclass(frozen=True)
class Rights:
    """What a kind of caller may do. This is written independently of the coordinator's access table.

    Attributes:
        calls: A pattern for the RPCs that it may call, besides Enrol.
        changes: A pattern for the keys of `_state` that it may change or create.
        hidden: Text that no answer may contain.
    """

    calls: str = ""
    changes: str = ""
    hidden: tuple[str, ...] = (KEY, SECRET)


_VIEW = (
    r".*/(RenewIdentity|GetTrust|Get(Overview|EtcdStatus)|Watch(Operation|Events)|List(Operators|Bundles)"
    r"|CompareClusterFile)"
)
_OPERATE = r".*/((Start|Abort|Resume)Operation|StartPlan|ReadLog|(Create|List|Delete)Tokens?|(Revoke|Pause)Host)"
CALLERS = {
    "anonymous": Rights(),
    "operator of another CA": Rights(),
    "revoked agent": Rights(),
    "revoked operator": Rights(),
    "viewer": Rights(_VIEW),
    "worker": Rights(r".*FleetService/.*", "host w-1"),
    "control plane": Rights(r".*FleetService/.*", "host cp-1", ()),
    "holder of a worker token": Rights("", r"host (?!cp-1$|w-[12]$).*|operation join-.*|token worker .*"),
    "operator": Rights(f"{_VIEW}|{_OPERATE}", "cluster|(host|operation|token worker) .*", (KEY,)),
    "admin": Rights(r".*(ControlService/.*|RenewIdentity|GetTrust)", ".*", ()),
}
"""In the order in which they call: those who can take the cluster apart come last."""


def _identity(loopback: Loopback, agents: dict[str, Identity], caller: str) -> Identity | None:
    fleet = loopback.coordinator.pki.fleet_ca

    def signed(name: str, organization: str = identity.OPERATORS, ca: CertificateAuthority = fleet) -> Identity:
        key = identity.new_key()
        return Identity(key, ca.sign(identity.new_csr(key, ""), name, (organization,)), fleet.certificate)

    match caller:
        case "viewer" | "operator" | "admin":
            who = signed(f"fuzzing-{caller}")
            key_hash = identity.certificate_hash(who.certificate)
            loopback.coordinator.records.put_operator(OperatorRecord(who.common_name, (key_hash,), caller))
            return who
        case "worker" | "control plane":
            return agents["w-1" if caller == "worker" else "cp-1"]
        case "revoked agent":
            return signed("w-1", identity.AGENTS)
        case "revoked operator":
            return signed("admin")
        case "operator of another CA":
            return signed("admin", ca=CertificateAuthority.from_key(identity.new_key(), "foreign"))
    return None


def _state(loopback: Loopback, commands: list[object]) -> dict[str, object]:
    records = loopback.coordinator.records
    return {
        "cluster": records.require_cluster().cluster if records.cluster() else None,
        "gate commands": len(commands),
        **{f"host {each.name}": (each.role, each.address, each.stage, each.key_hashes) for each in records.hosts()},
        **{f"operator {each.name}": (each.role, each.key_hashes) for each in records.operators()},
        **{f"token {each.role} {each.id}": each.uses_left for each in records.tokens()},
        **{f"operation {each.state.id}": each.state.status for each in records.operations()},
    }


@dataclass
class _Turn:
    """One caller's calls."""

    caller: str
    inputs: Inputs
    result: Result
    fleet: grpc.aio.Channel
    enrolment: grpc.aio.Channel
    remaining: int

    async def keep_calling(self, methods: Iterator[Any]) -> None:
        while self.remaining > 0:
            method = next(methods)
            sent = messages.requests(method, self.inputs)
            self.remaining -= len(sent)
            self.result.inputs[f"RPCs as {self.caller}"] += len(sent)
            await self._check(method, sent)

    def is_allowed(self, method: Any) -> bool:
        return method.name == "Enrol" or re.fullmatch(CALLERS[self.caller].calls, messages.path(method)) is not None

    async def _check(self, method: Any, sent: list[bytes]) -> None:
        what, example = f"{method.name} as {self.caller}", f"{sent!r:.600}"
        channel = self.enrolment if method.name == "Enrol" else self.fleet
        # On the wire, every kind of call is a stream in both directions.
        method_call: Any = channel.stream_stream(messages.path(method))
        call = method_call(iter(sent), timeout=TIMEOUT_S if self.is_allowed(method) else LONG)
        answers: list[bytes] = []

        async def read() -> None:
            async for answer in call:
                answers.append(answer)

        # In its own task, because gRPC's client raises CancelledError if it cancels a call that it cannot write to.
        await asyncio.gather(read(), return_exceptions=True)
        code, details = await call.code(), await call.details() or ""
        self.result.accepted[f"RPCs as {self.caller}"] += bool(answers)
        # gRPC's client reports this instead of the server's status if the call ends while it is still writing.
        is_cut_off = code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.CANCELLED) and "\n" not in details
        is_malformed = code is grpc.StatusCode.INVALID_ARGUMENT and messages.is_malformed(method, sent[0])
        if code is grpc.StatusCode.UNKNOWN:
            self.result.crashes.setdefault(f"{method.name}: {details:.60}", f"{details:.300} for {example}")
        elif not self.is_allowed(method) and (answers or not (code in REJECTED or is_cut_off or is_malformed)):
            self.result.unauthorised.setdefault(f"{what} was not rejected ({code.name})", example)
        for text in CALLERS[self.caller].hidden:
            if text in details or any(text.encode() in answer for answer in answers):
                self.result.unauthorised.setdefault(f"{what} revealed {text}", example)


def _methods(turn: _Turn) -> Iterator[Any]:
    """Yield every method once, then mostly those that the caller may call."""
    yield from messages.METHODS
    allowed = [each for each in messages.METHODS if turn.is_allowed(each)]
    deep = [each for each in allowed if each.name in ("Connect", "StartOperation", "StartPlan")] or allowed
    while True:
        yield turn.inputs.random.choice(turn.inputs.random.choice((messages.METHODS, allowed, deep)))


async def _check_output(loopback: Loopback, result: Result) -> None:
    """Show the state as kfctl does. No text of a caller may break the output or reach the terminal raw."""
    try:
        async with loopback.control() as stub:
            answer = await stub.GetOverview(control_pb2.GetOverviewRequest(), timeout=LONG)
            async for response in stub.WatchEvents(control_pb2.WatchEventsRequest(), timeout=LONG):
                document.decode(response.event, Event, "an event")
        overview = document.decode(answer.overview, Overview, "the overview")
        pages = [
            status.page(overview, overview.findings),
            status.hosts(overview),
            certificates.page(certificates.rows(overview), 0.0),
        ]
        with contextlib.suppress(KubefortError):  # the cluster may have no virtual IP
            pages.append(vip.page(overview))
        pages += [text for each in overview.findings for text in msgspec.structs.astuple(each)]
    except Exception as error:  # noqa: BLE001 - any other exception is a finding
        result.crash("kfctl", error, "the state after a caller's requests")
        return
    for page in pages:
        if isinstance(page, str) and (found := _UNSAFE.search(page)):
            example = page[max(found.start() - 200, 0) : found.end() + 50]
            result.crashes.setdefault("kfctl: a control character in the output", repr(example))


async def _take_turn(
    loopback: Loopback, caller: str, who: Identity | None, inputs: Inputs, count: int, result: Result
) -> None:
    ca = loopback.operator.ca
    own = loopback.coordinator.records.require_host("cp-1" if caller == "control plane" else "w-1")
    inputs.valid |= {
        "csr": (identity.new_csr(who.key if who else identity.new_key(), ""),),
        "id": (*(each.state.id for each in loopback.coordinator.records.operations()), "abcdef"),
        "own facts": (msgspec.to_builtins(msgspec.structs.replace(own.facts, time=time.time())),) * 3 + ({},),
        "generation": (0, 1, loopback.coordinator.publisher.generation(own.name)),
        "term": (0,),
    }
    fleet = (
        identity.channel(loopback.fleet_address, who) if who else identity.enrolment_channel(loopback.fleet_address, ca)
    )
    async with fleet, identity.enrolment_channel(loopback.enrolment_address, ca) as enrolment:
        turn = _Turn(caller, inputs, result, fleet, enrolment, count)
        methods = _methods(turn)
        await asyncio.gather(*(turn.keep_calling(methods) for _ in range(CONCURRENT_CALLS)))


@contextlib.contextmanager
def _recording_exceptions(result: Result) -> Iterator[None]:
    """Record the exceptions that the coordinator, gRPC or asyncio log, and discard all other log entries."""

    def processor(logger: object, level: str, entry: MutableMapping[str, Any]) -> Any:
        error = sys.exception() if entry.get("exc_info") or level == "exception" else None
        if error:
            result.crash("coordinator", error, entry.get("event"))
        raise structlog.DropEvent

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.exc_info and (error := record.exc_info[1]) and not isinstance(error, grpc.aio.BaseError):
                result.crash("coordinator", error, record.getMessage())

    before, handler = structlog.get_config(), Handler()
    structlog.configure(processors=[processor])
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)
        structlog.configure(**before)


def _store_cluster(loopback: Loopback) -> dict[str, Identity]:
    """Store a cluster with a secret in its settings, and return the identities of its agents."""
    loopback.coordinator.bundles.add(bundle(loopback.directory / "bundle", NEW))
    components = {"kube-apiserver": ComponentSettings(extra_args={"service-account-issuer": f"https://{SECRET}"})}
    cluster = Cluster(NEW, endpoint="192.0.2.1:6443", store="sqlite", key_algorithm="ECDSA-P256", components=components)
    addresses = {name: f"192.0.2.{number}" for number, name in enumerate(HOSTS, start=1)}
    return store_joined(loopback.coordinator, cluster, addresses)


async def run(seed: str, count: int, directory: Path) -> Result:
    """Start a cluster of simulated hosts, and send it at least `count` messages as each kind of caller."""
    result, inputs = Result(), Inputs(seed, VALID)
    commands: list[object] = []

    async def run_gate(*argv: object, **options: object) -> None:
        commands.append(argv)

    with (
        _recording_exceptions(result),
        mock.patch("kubefort_coordinator.lifecycle.rollout.health_gates.run", run_gate),
        mock.patch.object(TokenBucket, "delay", return_value=0.0),  # see UNTHROTTLED
    ):
        async with contextlib.AsyncExitStack() as stack:
            loopback = await stack.enter_async_context(
                Loopback(directory, UNTHROTTLED, control_plane=FleetControlPlane())
            )
            agents = _store_cluster(loopback)
            fleet = SimulatedFleet(directory / "hosts", loopback.fleet_address, agents, NEW)
            await stack.enter_async_context(fleet.connected(loopback))
            inputs.valid["sha256"] = tuple(each.sha256 for each in loopback.coordinator.publisher.artifacts())
            inputs.valid["directory"] = (str(directory / "bundle"),)
            stopped = asyncio.create_task(loopback.server.wait())
            for caller, rights in CALLERS.items():
                inputs.valid["token"] = ("abcdef.0123456789abcdef",)
                if caller == "holder of a worker token":
                    inputs.valid["token"] = (await loopback.token("worker", uses=100),)
                who = _identity(loopback, agents, caller)
                before = _state(loopback, commands)
                await _take_turn(loopback, caller, who, inputs, count, result)
                after = _state(loopback, commands)
                for key in before.keys() | after.keys():
                    if before.get(key) != after.get(key) and not re.fullmatch(rights.changes, key):
                        result.unauthorised[f"{caller} changed {key}"] = f"{before.get(key)} to {after.get(key)}"
                await _check_output(loopback, result)
            if stopped.done() and (error := stopped.exception()):
                result.crash("a background loop", error, seed)
            stopped.cancel()
    return result
