"""The interceptor that enforces the access table and converts errors to gRPC statuses."""

import contextlib
import contextvars
import functools
import time
import urllib.parse
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import grpc
import grpc.aio
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import canonical
from kubefort.model.access import OperatorRole, includes
from kubefort.pki import identity
from kubefort.pki.enrolment_state import readmission_hint
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.core.api.access import ACCESS, short_name
from kubefort_coordinator.core.api.live_calls import Call, LiveCalls
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.util.sampled_log import SampledLog

LOG = log.get("access")
_REFUSALS = SampledLog(LOG)

HELLO_S = 1.0
"""Seconds for which a refusal waits for an agent's first message.

If that message meets a closed stream, the agent's gRPC replaces the reason with "Internal error from Core".
"""
_WHILE_LEAVING = ("Connect", "Holding")
"""What a host still needs during a forced reset: to hand over its roles, and to receive the order to clean up."""


@dataclass(frozen=True)
class Caller:
    """The client of an RPC.

    `organization`, `name` and `key` (the public key hash) are "" without a client certificate. `address` has no port.
    `expires` is the Unix time at which the certificate expires.
    """

    organization: str
    name: str
    address: str
    key: str = ""
    expires: float = field(default=0.0, compare=False)

    @classmethod
    def anonymous(cls, address: str) -> Caller:
        """Return a caller without a client certificate."""
        return cls(organization="", name="", address=address)

    @property
    def is_host(self) -> bool:
        return self.organization == identity.AGENTS

    @property
    def is_operator(self) -> bool:
        return self.organization == identity.OPERATORS


CALLER: contextvars.ContextVar[Caller] = contextvars.ContextVar("caller")


@functools.lru_cache(maxsize=64)  # the first call on a connection asks twice
def identify(certificate: str, address: str) -> Caller:
    """Return the caller that a PEM client certificate names, whether or not it has any access."""
    presented = identity.load_certificate(certificate)
    key = identity.public_key_hash(presented)
    expires = presented.not_valid_after_utc.timestamp()
    organization, name = identity.subject_names(presented)
    return Caller(organization, name, address, key, expires)


def authorise(method: str, certificate: str, address: str, records: Records) -> Caller:
    """Return the caller, or raise Refused if it may not call `method`. `certificate` is PEM, or "" if there is none.

    Raises Unavailable if the call must wait for the confirmation of a restore. An agent then does what it does without
    a coordinator: it retries, and signs its own certificates if it has the CA key.
    """
    access = ACCESS.get(method)
    if access is None:
        raise Refused(f"access denied: {method} is not in the access table")
    if access.token:
        return Caller.anonymous(address)
    if not certificate:
        raise Refused("a client certificate is required", "run `kfctl join`, or `kfctl init` on the first host")
    caller = identify(certificate, address)
    if caller.organization not in access.organizations:
        raise Refused(f"{caller.name} ({caller.organization}) may not call {short_name(method)}")
    _check_record(method, caller, records)
    # `access.unconfirmed` marks those RPCs for hosts that return no secret, certificate or file.
    needs_confirmed_caller = access.hosts and not access.unconfirmed
    if needs_confirmed_caller and awaits_confirmation(caller, records):
        raise Unavailable(
            f"{caller.name} gets no secret, certificate or file until the restored state is confirmed",
            f"run `kfctl restore` as root on the coordinator's host, {records.settings().address}",
        )
    return caller


def awaits_confirmation(caller: Caller, records: Records) -> bool:
    """Return whether only a backup vouches for the caller, who may have been revoked since.

    That is everyone but root and the agent on the restoring host. Its address alone does not identify that host,
    because a new machine may have taken the address of a compromised one.
    """
    if not records.are_operators_unconfirmed():
        return False
    if caller.is_operator:
        return role_of(caller, records) != "admin"
    record = records.require_cluster()
    coordinator_address = canonical(records.settings().address)
    has_coordinator_address = canonical(records.require_host(caller.name).address) == coordinator_address
    if not has_coordinator_address:
        return True
    # A restore of the whole cluster replaces every host record with this address, so this one is not from the backup.
    was_whole_cluster_restored = record.reverted_term == record.term
    is_local_call = canonical(caller.address) in (coordinator_address, "127.0.0.1", "::1")
    is_restoring_host = was_whole_cluster_restored or is_local_call
    return not is_restoring_host


def _check_record(method: str, caller: Caller, records: Records) -> None:
    """Raise Refused if the caller's record does not allow the call. This can change during a call."""
    check_key(caller, records)
    is_leaving = caller.is_host and records.require_host(caller.name).leaving
    if is_leaving and short_name(method) not in _WHILE_LEAVING:
        hint = "wait for the reset to finish, then join again"
        raise Refused(f"{caller.name} is being removed from the cluster", hint)


def role_of(caller: Caller, records: Records) -> OperatorRole | None:
    """Return the caller's current role, or None if it is not an operator.

    A backup brings back revoked operators. Until its restore is confirmed, all but the local root are viewers.
    """
    if not caller.is_operator:
        return None
    operator = records.operator(caller.name)
    if operator is None or caller.key not in operator.key_hashes:
        return None
    is_local_root = caller.key == operator.local_key
    if not is_local_root and records.are_operators_unconfirmed():
        return "viewer"
    return operator.role


def require_role(caller: Caller, required: OperatorRole, action: str, records: Records) -> None:
    """Raise Refused unless the caller has at least the role `required`. `action` names the request in the error."""
    role = role_of(caller, records)
    if includes(role, required):
        return
    if records.are_operators_unconfirmed():
        hint = f"run `kfctl restore` as root on the coordinator's host, {records.settings().address}"
        raise Refused(f"{action} is refused: only root may act until the restored state is confirmed", hint)
    raise Refused(
        f"{action} needs the role {required}, but {caller.name} has the role {role or 'none'}",
        f"ask an admin to do it, or to run `kfctl operator set-role {caller.name} {required}`",
    )


def check_key(caller: Caller, records: Records) -> None:
    """Raise Refused if the caller is unknown, or its key was replaced or revoked."""
    if caller.is_operator:
        hint = (
            "delete this configuration file, run `kfctl operator request`, and ask an admin to sign the request; "
            "as root on a host that runs a coordinator, run `kfctl init` to issue a new client certificate"
        )
        operator = records.operator(caller.name)
        valid_keys = operator.key_hashes if operator else None
    else:
        host = records.host(caller.name)
        hint = readmission_hint(caller.name) if host else "run `kfctl token create` to get a new join command"
        valid_keys = host.key_hashes if host else None
    if valid_keys is None:
        raise Refused(f"{caller.name} is unknown or was removed", hint)
    if caller.key not in valid_keys:
        raise Refused(f"the client certificate of {caller.name} was replaced or revoked", hint)


def connection_name(peer: str) -> str:
    """Return the name of the Connection in a gRPC peer string, which is "unix-abstract:" and that name."""
    return urllib.parse.unquote(peer.partition(":")[2])


def address_of(peer: str) -> str:
    """Return the client's IP address in a gRPC peer string. The name of a Connection is the address, "_" and an ID."""
    return connection_name(peer).rpartition("_")[0]


def _certificate_of(context: Any) -> str:
    """Return the PEM client certificate of a call, or "" if there is none."""
    pems: list[bytes] = context.auth_context().get("x509_pem_cert") or [b""]
    return pems[0].decode()


_CODES: tuple[tuple[type[KubefortError], grpc.StatusCode], ...] = (
    (InvalidInput, grpc.StatusCode.INVALID_ARGUMENT),
    (Unavailable, grpc.StatusCode.UNAVAILABLE),
    (Refused, grpc.StatusCode.PERMISSION_DENIED),
)


def status_of(error: KubefortError) -> tuple[grpc.StatusCode, str]:
    """Return an error's status code and details: the message, a newline, and the hint.

    The newline is there even without a hint. It tells kfctl that the coordinator sent the error, not gRPC itself.
    """
    message = error.message.replace("\n", "; ")
    hint = error.hint.replace("\n", " ")
    details = f"{message}\n{hint}"
    for error_class, code in _CODES:
        if isinstance(error, error_class):
            return code, details
    return grpc.StatusCode.INTERNAL, details


Handler = Callable[[Any, Any], Any]


class Inspector(Protocol):
    """What the interceptor needs of kubefort_coordinator.core.api.auditing."""

    def rejected(self, method: str, certificate: str, address: str) -> None: ...

    def wrap(self, method: str, handler: Any) -> Any: ...


@dataclass
class RpcCounts:
    """Totals for the metrics endpoint, by the full name of a method that the server implements.

    Attributes:
        errors: By method and name of the gRPC status code.
        timed: The finished calls that have a single response. `seconds` is the time that they took.
    """

    started: Counter[str] = field(default_factory=Counter)
    errors: Counter[tuple[str, str]] = field(default_factory=Counter)
    timed: Counter[str] = field(default_factory=Counter)
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))

    def finished(self, method: str, seconds: float) -> None:
        self.timed[method] += 1
        self.seconds[method] += seconds


class AuthorizationInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc, unused-ignore]
    """Rejects the calls that ACCESS does not allow, and sets CALLER for the others.

    It holds back each response and error until the state that it may reflect is durable.
    """

    def __init__(self, records: Records, auditor: Inspector) -> None:
        self._records = records
        self._calls = LiveCalls(records)
        self._auditor = auditor
        self.counts = RpcCounts()

    def _admit(self, method: str, context: Any) -> Caller:
        certificate = _certificate_of(context)
        address = address_of(context.peer())
        try:
            return authorise(method, certificate, address, self._records)
        except Refused:
            self._auditor.rejected(method, certificate, address)
            raise

    def _recheck(self, method: str, caller: Caller, context: Any) -> None:
        try:
            _check_record(method, caller, self._records)
        except Refused:
            self._auditor.rejected(method, _certificate_of(context), caller.address)
            raise

    async def _enter(self, method: str, context: Any, *, awaits_hello: bool = False) -> None:
        """Set CALLER, or abort the call if it is not allowed. For `awaits_hello`, see HELLO_S."""
        self.counts.started[method] += 1
        try:
            CALLER.set(self._admit(method, context))
        except KubefortError as error:
            _REFUSALS.warning("call refused", address_of(context.peer()), method=method, error=error.message)
            if awaits_hello:
                with contextlib.suppress(TimeoutError):
                    await within(HELLO_S, context.read())
            await self._abort(method, context, error)

    def _track(self, method: str, context: Any) -> contextlib.AbstractContextManager[Call]:
        """Return a context that ends the call as soon as its caller loses its access."""
        caller = CALLER.get()
        return self._calls.track(caller.name, lambda: self._recheck(method, caller, context))

    def _unary(self, method: str, inner: Handler) -> Handler:
        """Wrap a handler that has a single response."""

        async def call(request: Any, context: Any) -> Any:
            await self._enter(method, context)
            started = time.monotonic()
            try:
                with self._track(method, context) as live_call:
                    answer = await live_call.run(lambda: inner(request, context))
                await self._records.store.durable()
                return answer
            except KubefortError as error:
                await self._abort(method, context, error)
            finally:
                self.counts.finished(method, time.monotonic() - started)

        return call

    def _stream(self, method: str, inner: Handler, *, awaits_hello: bool = False) -> Handler:
        """Wrap a handler that has a stream of responses."""

        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            await self._enter(method, context, awaits_hello=awaits_hello)
            try:
                with self._track(method, context) as live_call:
                    async with contextlib.aclosing(live_call.stream(inner(request, context))) as answers:
                        async for answer in answers:
                            await self._records.store.durable()
                            check_key(CALLER.get(), self._records)  # it may have been revoked just now
                            yield answer
                await self._records.store.durable()
            except KubefortError as error:
                await self._abort(method, context, error)

        return call

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> grpc.RpcMethodHandler[Any, Any]:
        handler: Any = await continuation(handler_call_details)
        if handler is None:
            return None  # type: ignore[return-value]
        method = handler_call_details.method
        handler = self._auditor.wrap(method, handler)
        serializers = {
            "request_deserializer": handler.request_deserializer,
            "response_serializer": handler.response_serializer,
        }
        if handler.request_streaming and not handler.response_streaming:
            return grpc.stream_unary_rpc_method_handler(self._unary(method, handler.stream_unary), **serializers)
        if handler.request_streaming:
            call = self._stream(method, handler.stream_stream, awaits_hello=True)
            return grpc.stream_stream_rpc_method_handler(call, **serializers)
        if handler.response_streaming:
            return grpc.unary_stream_rpc_method_handler(self._stream(method, handler.unary_stream), **serializers)
        return grpc.unary_unary_rpc_method_handler(self._unary(method, handler.unary_unary), **serializers)

    async def _abort(self, method: str, context: Any, error: KubefortError) -> None:
        """End the call with the error once the state is durable, or with the store's error if the state is lost."""
        try:
            await self._records.store.durable()
        except Unavailable as store_error:
            error = store_error
        code, details = status_of(error)
        self.counts.errors[method, code.name] += 1
        await context.abort(code, details)
