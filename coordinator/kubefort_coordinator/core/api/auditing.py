"""Wrap every RPC of an authenticated caller: check the operator's role, audit the call, and redact the response."""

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

from kubefort_coordinator.core.api.access import ACCESS, short_name
from kubefort_coordinator.core.api.authorization import CALLER, Caller, Handler, check_key, require_role, role_of
from kubefort_coordinator.core.api.permissions import role_for_request
from kubefort_coordinator.core.api.redaction import Redactor, has_messages, without_quotations
from kubefort_coordinator.core.context import Coordinator

_PUBLIC_FIELDS = (
    "kind",
    "name",
    "host",
    "role",
    "pool",
    "uses",
    "lifetime_s",
    "seconds",
    "pause",
    "force",
    "directory",
)
"""The fields of requests that an entry may quote. Any other field could hold a secret."""
_MAX_DETAIL_LENGTH = 200
_MAX_NAME_LENGTH = 253
_TOKEN_ID_LENGTH = 6


class _GateArguments(document.Document, frozen=True, forbid_unknown_fields=False):
    """The part of any operation's arguments that the audit log describes."""

    gate: GateSettings = GateSettings()


class Auditor:
    """Checks roles, writes the audit log and redacts responses. AuthorizationInterceptor has set CALLER."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._log = coordinator.audit
        self._redactor = Redactor(coordinator)

    def rejected(self, method: str, certificate: str, address: str) -> None:
        """Audit a call that the access table or a revocation refused. `certificate` is PEM, or ""."""
        caller = Caller.anonymous(address)
        if certificate:
            organization, name = identity.subject_names(identity.load_certificate(certificate))
            caller = Caller(organization, name, address)
        self._log.record_refusal(self._entry(method, caller, "refused", {}), anonymous=True)

    def wrap(self, method: str, handler: Any) -> Any:
        """Return a gRPC method handler that checks, audits and redacts the calls of `handler`."""
        access = ACCESS.get(method)
        if access is None or not (access.role or access.audited or access.redacted):
            return handler
        # A gRPC handler has one of these four functions. The second word is the kind of its response.
        wrapped = {}
        for name in ("unary_unary", "stream_unary"):
            if function := getattr(handler, name):
                wrapped[name] = self._unary(method, function)
        for name in ("unary_stream", "stream_stream"):
            if function := getattr(handler, name):
                wrapped[name] = self._stream(method, function)
        return handler._replace(**wrapped)

    def _unary(self, method: str, inner: Handler) -> Handler:
        async def call(request: Any, context: Any) -> Any:
            with self._coordinator.requests, self._checked_call(method, request) as details:
                response = await inner(request, context)
                if ACCESS[method].audited:
                    details.update(describe_response(response))
                return await self._redact(method, response, context)

        return call

    def _stream(self, method: str, inner: Handler) -> Handler:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            with self._checked_call(method, request):
                last_change_count = None
                async with contextlib.aclosing(inner(request, context)) as responses:
                    async for response in responses:
                        self._check_role(method, request)  # it may have been lowered since
                        change_count = self._coordinator.changed.count
                        may_have_new_secrets = change_count != last_change_count
                        last_change_count = change_count
                        yield await self._redact(method, response, context, refresh=may_have_new_secrets)

        return call

    async def _redact(self, method: str, response: Any, context: Any, *, refresh: bool = True) -> Any:
        """Return the response without what the caller may not see. With `refresh`, first look for new secrets."""
        caller = CALLER.get()
        is_admin = self._is_admin()
        if is_admin:
            needs_redaction = _is_for_support_bundle(context)
        elif caller.is_operator:  # with a lower role
            needs_redaction = True
        else:  # a host
            needs_redaction = ACCESS[method].redacted
        if not needs_redaction:
            return response
        if refresh and has_messages(response):
            await self._redactor.refresh()
        if is_admin:
            return await self._redactor.for_support(response)
        return self._redactor.response(response, calling_host=None if caller.is_operator else caller.name)

    def _is_admin(self) -> bool:
        return role_of(CALLER.get(), self._records) == "admin"

    def _check_role(self, method: str, request: Any) -> None:
        """Raise Refused, and audit that, if the caller is an operator whose role does not allow the request."""
        caller = CALLER.get()
        if not caller.is_operator or self._is_admin():
            return
        check_key(caller, self._records)
        rpc = short_name(method)
        required = ACCESS[method].role or "admin"
        try:
            require_role(caller, required, rpc, self._records)
            # The content of the request can need a higher role than the RPC does.
            required = role_for_request(method, request, self._coordinator)
            require_role(caller, required, f"this {rpc} request", self._records)
        except Refused:
            details = describe_request(request) | {"required": required}
            self._log.record_refusal(self._entry(method, caller, "refused", details))
            raise

    @contextlib.contextmanager
    def _checked_call(self, method: str, request: Any) -> Iterator[dict[str, str]]:
        """Check and audit the enclosed call. The block adds what it learns to the yielded details."""
        self._check_role(method, request)
        details = describe_request(request)
        # A shutdown refuses changes, but not the request to shut down. Every RPC that changes anything is audited.
        if not isinstance(request, ShutDownClusterRequest):
            self._coordinator.shutdown.admit(changes=ACCESS[method].audited)
        try:
            with self._audit(method, request, details):
                yield details
        except KubefortError as error:
            # Only an admin sees what an error quotes. Errors echo the request, so they are not searched for known
            # secrets as responses are: the caller could test a guess that way.
            if not self._is_admin():
                error.message = without_quotations(error.message)
                error.hint = without_quotations(error.hint)
            raise

    def _audit(self, method: str, request: Any, details: dict[str, str]) -> contextlib.AbstractContextManager[None]:
        """Return the context that writes the call's audit entry, if it needs one."""
        access = ACCESS[method]
        is_operators_dry_run = getattr(request, "dry_run", False) and not access.hosts
        if not access.audited or is_operators_dry_run:
            return contextlib.nullcontext()
        if access.hosts or access.token:
            return self._audit_credential(method, CALLER.get(), details)
        return self._audit_change(method, CALLER.get(), details)

    @contextlib.contextmanager
    def _audit_change(self, method: str, caller: Caller, details: dict[str, str]) -> Iterator[None]:
        """Audit a change. The entry is written first, so that no change happens without one even if the process
        dies.
        """
        entry = self._log.record(self._entry(method, caller, "unknown", details))
        try:
            yield
        except Exception as error:
            with contextlib.suppress(KubefortError):  # the caller needs the first error
                self._log.record(replace(entry, outcome=_outcome(error)))
            raise
        self._log.record(replace(entry, outcome="succeeded", details=details))

    @contextlib.contextmanager
    def _audit_credential(self, method: str, caller: Caller, details: dict[str, str]) -> Iterator[None]:
        """Audit the enclosed call, which issues a credential. The entry is written before the credential is sent."""
        try:
            yield
        except Exception as error:
            self._log.record_refusal(self._entry(method, caller, _outcome(error), details), anonymous=not caller.name)
            raise
        if not caller.name:  # it has enrolled, and is the host that its new certificate names
            caller = Caller(identity.AGENTS, details["subject"], caller.address)
        credential_name = details.get("name") or details.get("token", "")
        self._log.record_credential(self._entry(method, caller, "succeeded", details), credential_name)

    def _entry(self, method: str, caller: Caller, outcome: Outcome, details: dict[str, str]) -> AuditEntry:
        kind = "operator" if caller.is_operator else "host"
        user = f"{kind}/{printable(caller.name, _MAX_NAME_LENGTH)}" if caller.name else "anonymous"
        return AuditEntry(self._coordinator.clock(), user, short_name(method), outcome, caller.address, details)


def _is_for_support_bundle(context: Any) -> bool:
    """Return whether the call's metadata asks for redaction, which kfctl does when it collects a support bundle."""
    metadata = context.invocation_metadata() or ()
    return any(tuple(item) == support.REDACT for item in metadata)


def describe_request(request: Any) -> dict[str, str]:
    """Return the details of a request for the audit log."""
    details: dict[str, str] = {}
    for name in _PUBLIC_FIELDS:
        if value := getattr(request, name, None):
            details[name] = printable(str(value), _MAX_DETAIL_LENGTH)
    if isinstance(request, IssueKubeconfigRequest) and (request.user or request.groups):
        details["subject"] = printable(request.user, _MAX_DETAIL_LENGTH)
        details["groups"] = printable(",".join(request.groups), _MAX_DETAIL_LENGTH)
    if token := getattr(request, "token", None):
        details["token"] = _token_id(token)
    details.update(_describe_gate(request))
    if id := getattr(request, "id", None):
        # The field `id` names a token in this request, and an operation in the others.
        if request.DESCRIPTOR.name == "DeleteTokenRequest":
            details["token"] = _token_id(id)
        else:  # cut at the dot, in case it is a token that was pasted by mistake
            details["operation"] = printable(id.partition(".")[0], _MAX_DETAIL_LENGTH)
    return details


def _describe_gate(request: Any) -> dict[str, str]:
    """Return the details of the gate command in the arguments of an operation, if the request has any."""
    try:
        gate = document.decode(getattr(request, "arguments", b"{}"), _GateArguments, "the arguments").gate
    except InvalidInput:
        return {}
    details = {}
    if gate.command:  # only the binary: its arguments can hold a secret
        details["gateCommand"] = printable(gate.command[0], _MAX_DETAIL_LENGTH)
    if gate.script:
        details["gateScriptSha256"] = hashlib.sha256(gate.script.encode()).hexdigest()
    return details


def describe_response(response: Any) -> dict[str, str]:
    """Return the details of a response for the audit log: the operations, token or certificate that it names."""
    details: dict[str, str] = {}
    operations: tuple[OperationState, ...] = ()
    if data := getattr(response, "operation", b""):
        operations = (document.decode(data, OperationState, "the operation"),)
    if data := getattr(response, "plan", b""):
        operations = document.decode(data, Plan, "the plan").operations
    if operations:
        details["operation"] = ",".join(operation.id for operation in operations)
        details["title"] = printable("; ".join(operation.title for operation in operations), _MAX_DETAIL_LENGTH)
    if token := getattr(response, "token", ""):
        details["token"] = _token_id(token)
    if pem := getattr(response, "certificate", ""):
        certificate = identity.load_certificate(pem)
        _, common_name = identity.subject_names(certificate)
        details["subject"] = common_name
        details["serial"] = f"{certificate.serial_number:x}"
        if isinstance(response, IssueKubeconfigResponse):
            details["groups"] = ",".join(identity.organizations(certificate))
            details["expires"] = f"{certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"
    if version := getattr(response, "kubernetes_version", ""):
        details["version"] = version
    return details


def _token_id(token: str) -> str:
    """Return the public part of a token. Text of any other form could be a secret that was pasted by mistake."""
    id = token.partition(".")[0]
    return printable(id) if len(id) == _TOKEN_ID_LENGTH else "(malformed)"


def _outcome(error: Exception) -> Outcome:
    return "refused" if isinstance(error, Refused) else "failed"
