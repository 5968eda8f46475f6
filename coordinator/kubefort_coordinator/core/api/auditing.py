"""Wrap every RPC of an authenticated caller: check the operator's role, audit the call, and redact the response."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.access import AuditEntry, Outcome
from kubefort.model.hosts import support
from kubefort.model.operations.operation import GateSettings, OperationState, Plan
from kubefort.model.text import printable
from kubefort.pki import identity
from kubefort.v1.control_pb2 import IssueKubeconfigRequest, IssueKubeconfigResponse, ShutDownClusterRequest
from msgspec.structs import replace

from kubefort_coordinator.core.api.access import ACCESS
from kubefort_coordinator.core.api.authorization import CALLER, Caller, Handler, check_key, require_role, role_of
from kubefort_coordinator.core.api.permissions import role_for_request
from kubefort_coordinator.core.api.redaction import Redactor, has_messages, without_quotations
from kubefort_coordinator.core.context import Coordinator

_PUBLIC_FIELDS = ("kind", "name", "host", "role", "uses", "lifetime_s", "seconds", "pause", "force", "directory")
"""The fields of requests that an entry may quote. Any other field could hold a secret."""
_LIMIT = 200


class _Gated(document.Document, frozen=True, forbid_unknown_fields=False):
    gate: GateSettings = GateSettings()


class Auditor:
    """The part of the gate that looks at requests and responses. AuthorizationInterceptor has set CALLER."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._log = coordinator.audit
        self._redactor = Redactor(coordinator)

    def rejected(self, method: str, certificate: str, address: str) -> None:
        """Audit a call that the access table or a revocation refused. `certificate` is PEM, or ""."""
        caller = Caller("", "", address)
        if certificate:
            presented = identity.load_certificate(certificate)
            caller = Caller(*identity.subject_names(presented), address)
        self._log.record_refusal(self._entry(method, caller, "refused", {}), anonymous=True)

    def wrap(self, method: str, handler: Any) -> Any:
        """Return a gRPC method handler that checks, audits and redacts the calls of `handler`."""
        access = ACCESS.get(method)
        if access is None or not (access.role or access.audited or access.redacted):
            return handler
        unary = {
            name: self._unary(method, each)
            for name in ("unary_unary", "stream_unary")
            if (each := getattr(handler, name))
        }
        streams = {
            name: self._stream(method, each)
            for name in ("unary_stream", "stream_stream")
            if (each := getattr(handler, name))
        }
        return handler._replace(**unary, **streams)

    def _unary(self, method: str, inner: Handler) -> Handler:
        async def call(request: Any, context: Any) -> Any:
            with self._coordinator.requests, self._call(method, request) as details:
                response = await inner(request, context)
                details |= describe_response(response) if ACCESS[method].audited else {}
                return await self._redacted(method, response, context)

        return call

    def _stream(self, method: str, inner: Handler) -> Handler:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            with self._call(method, request):
                seen = -1
                async with contextlib.aclosing(inner(request, context)) as responses:
                    async for response in responses:
                        self._check_role(method, request)  # it may have been lowered since
                        before = seen
                        seen = self._coordinator.changed.count
                        yield await self._redacted(method, response, context, refresh=seen != before)

        return call

    async def _redacted(self, method: str, response: Any, context: Any, *, refresh: bool = True) -> Any:
        caller = CALLER.get()
        is_admin = self._is_admin()
        is_operator = caller.organization == identity.OPERATORS
        if is_admin:
            needed = any(tuple(each) == support.REDACT for each in context.invocation_metadata() or ())
        else:
            needed = is_operator or ACCESS[method].redacted
        if not needed:
            return response
        if refresh and has_messages(response):
            await self._redactor.refresh()
        if is_admin:
            return await self._redactor.for_support(response)
        return self._redactor.response(response, "" if is_operator else caller.name)

    def _is_admin(self) -> bool:
        return role_of(CALLER.get(), self._records) == "admin"

    def _check_role(self, method: str, request: Any) -> None:
        caller = CALLER.get()
        if caller.organization != identity.OPERATORS or self._is_admin():
            return
        check_key(caller, self._records)
        required = ACCESS[method].role or "admin"
        what = method.rpartition("/")[2]
        try:
            require_role(caller, required, what, self._records)
            required = role_for_request(method, request, self._coordinator)
            require_role(caller, required, f"this {what} request", self._records)
        except Refused:
            details = describe_request(request) | {"required": required}
            self._log.record_refusal(self._entry(method, caller, "refused", details))
            raise

    @contextlib.contextmanager
    def _call(self, method: str, request: Any) -> Iterator[dict[str, str]]:
        """Check and audit the enclosed call. The block adds what it learns to the yielded details."""
        self._check_role(method, request)
        access = ACCESS[method]
        caller = CALLER.get()
        details = describe_request(request)
        if not isinstance(request, ShutDownClusterRequest):
            self._coordinator.shutdown.admit(changes=access.audited)
        if not access.audited or (getattr(request, "dry_run", False) and not access.hosts):
            audited: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        elif access.hosts or access.token:
            audited = self._credential(method, caller, details)
        else:
            audited = self._change(method, caller, details)
        try:
            with audited:
                yield details
        except KubefortError as error:
            if not self._is_admin():  # errors echo the request, so they are not searched for known values
                error.message, error.hint = without_quotations(error.message), without_quotations(error.hint)
            raise

    @contextlib.contextmanager
    def _change(self, method: str, caller: Caller, details: dict[str, str]) -> Iterator[None]:
        """Write the entry first, so that no change happens without one even if the process dies."""
        entry = self._log.record(self._entry(method, caller, "unknown", details))
        try:
            yield
        except Exception as error:
            with contextlib.suppress(KubefortError):  # the caller needs the first error
                self._log.record(replace(entry, outcome=_outcome(error)))
            raise
        self._log.record(replace(entry, outcome="succeeded", details=details))

    @contextlib.contextmanager
    def _credential(self, method: str, caller: Caller, details: dict[str, str]) -> Iterator[None]:
        """Write the entry before the response, which carries the credential."""
        try:
            yield
        except Exception as error:
            self._log.record_refusal(self._entry(method, caller, _outcome(error), details), anonymous=not caller.name)
            raise
        if not caller.name:  # it has enrolled, and is the host that its new certificate names
            caller = Caller(identity.AGENTS, details["subject"], caller.address)
        subject = details.get("name") or details.get("token", "")
        self._log.record_credential(self._entry(method, caller, "succeeded", details), subject)

    def _entry(self, method: str, caller: Caller, outcome: Outcome, details: dict[str, str]) -> AuditEntry:
        kind = "operator" if caller.organization == identity.OPERATORS else "host"
        user = f"{kind}/{printable(caller.name, 253)}" if caller.name else "anonymous"
        return AuditEntry(self._coordinator.clock(), user, method.rpartition("/")[2], outcome, caller.address, details)


def describe_request(request: Any) -> dict[str, str]:
    """Return the details of a request for the audit log."""
    details = {name: printable(str(value), _LIMIT) for name in _PUBLIC_FIELDS if (value := getattr(request, name, ""))}
    if isinstance(request, IssueKubeconfigRequest) and (request.user or request.groups):
        details |= {"subject": printable(request.user, _LIMIT), "groups": printable(",".join(request.groups), _LIMIT)}
    if token := getattr(request, "token", ""):
        details["token"] = _token_id(token)
    with contextlib.suppress(InvalidInput):
        arguments = document.decode(getattr(request, "arguments", b"{}"), _Gated, "the arguments")
        if arguments.gate.command:  # only the binary: its arguments can hold a secret
            details["gateCommand"] = printable(arguments.gate.command[0], _LIMIT)
        if arguments.gate.script:
            details["gateScriptSha256"] = hashlib.sha256(arguments.gate.script.encode()).hexdigest()
    if id := getattr(request, "id", ""):
        is_token = request.DESCRIPTOR.name == "DeleteTokenRequest"
        details |= {"token": _token_id(id)} if is_token else {"operation": printable(id.partition(".")[0], _LIMIT)}
    return details


def describe_response(response: Any) -> dict[str, str]:
    """Return the details of a response for the audit log: the operations, token or certificate that it names."""
    details = dict[str, str]()
    operations = tuple[OperationState, ...]()
    if data := getattr(response, "operation", b""):
        operations = (document.decode(data, OperationState, "the operation"),)
    if data := getattr(response, "plan", b""):
        operations = document.decode(data, Plan, "the plan").operations
    if operations:
        details["operation"] = ",".join(operation.id for operation in operations)
        details["title"] = printable("; ".join(operation.title for operation in operations), _LIMIT)
    if token := getattr(response, "token", ""):
        details["token"] = _token_id(token)
    if pem := getattr(response, "certificate", ""):
        certificate = identity.load_certificate(pem)
        details |= {"subject": identity.subject_names(certificate)[1], "serial": f"{certificate.serial_number:x}"}
        if isinstance(response, IssueKubeconfigResponse):
            details["groups"] = ",".join(identity.organizations(certificate))
            details["expires"] = f"{certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"
    if version := getattr(response, "kubernetes_version", ""):
        details["version"] = version
    return details


def _token_id(token: str) -> str:
    """Return the public part of a token. Text of any other form could be a secret that was pasted by mistake."""
    id = token.partition(".")[0]
    return printable(id) if len(id) == 6 else "(malformed)"


def _outcome(error: Exception) -> Outcome:
    return "refused" if isinstance(error, Refused) else "failed"
