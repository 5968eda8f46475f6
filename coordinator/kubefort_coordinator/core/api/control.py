"""The control service, which handles operator requests."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, cast, get_args

import kubefort
import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.run_modes import require_run_mode
from kubefort.model import document
from kubefort.model.access import TOKEN_LIFETIME_S, USER_LIFETIME_S, OperatorRole
from kubefort.model.hosts import support
from kubefort.model.hosts.log import LogQuery
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.addons import MAX_BYTES
from kubefort.model.settings.cluster import Role, Taint
from kubefort.pki import identity
from kubefort.pki.ca import CERTIFICATE_LIFETIME
from kubefort.system.retry import within
from kubefort.v1 import control_pb2 as wire
from kubefort.v1.control_pb2_grpc import ControlServiceServicer

from kubefort_coordinator.core import clocks, feature, hooks
from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.api import bundle_admission, operator_binding
from kubefort_coordinator.core.api.authorization import CALLER
from kubefort_coordinator.core.api.requests import decode_request
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.core.engine.operation import with_live_warnings
from kubefort_coordinator.core.engine.progress import differences
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import installed_features, planners
from kubefort_coordinator.core.pki import operators, users
from kubefort_coordinator.core.state.records.documents import OperatorRecord
from kubefort_coordinator.core.util import memory, off_loop

AUDIT_PAGE = 1000
"""The largest number of audit entries in one response."""

LIVENESS_TIMEOUT_S = 20.0
"""Seconds that an agent has to acknowledge a pause. It finishes its current step first."""


class Control(ControlServiceServicer):
    """The control service. Only operators may call it. Features answer the RPCs that are not here."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._planners = planners(installed_features(coordinator))
        for installed_feature in installed_features(coordinator):
            for rpc_name, handler in installed_feature.calls(coordinator, runner).items():
                setattr(self, rpc_name, handler)

    async def StartOperation(self, request: wire.StartOperationRequest, context: Any) -> wire.StartOperationResponse:
        kind = self._runner.kind(request.kind)
        arguments = decode_request(request.arguments, kind.arguments, f"arguments of {request.kind}")
        await kind.admission.refresh_state(self._coordinator)
        if await kind.admission.is_satisfied_live(arguments, self._coordinator):
            # There is nothing to do, so no operation is started, and the answer has no ID.
            unchanged = OperationState(
                id="", kind=kind.name, title=kind.title(arguments), status="succeeded", phases=()
            )
            return wire.StartOperationResponse(operation=document.encode(unchanged))
        if not request.dry_run:
            await kind.admission.require_consent(arguments, self._coordinator)
        operator = f"operator/{CALLER.get().name}"
        state = await off_loop.run(
            lambda: self._runner.begin(request.kind, arguments, dry_run=request.dry_run, requested_by=operator)
        )
        if request.dry_run:
            state = with_live_warnings(state, await kind.preview.live_warnings(arguments, self._coordinator))
        return wire.StartOperationResponse(operation=document.encode(state))

    async def StartPlan(self, request: wire.StartPlanRequest, context: Any) -> wire.StartPlanResponse:
        plan_type = self._planners.get(request.kind)
        if plan_type is None:
            raise InvalidInput(
                f"unknown kind of plan {request.kind!r}",
                f"install kfctl {kubefort.__version__}, the version of the coordinator",
            )
        arguments = decode_request(request.arguments, plan_type.arguments, f"arguments of {request.kind}")
        if plan_type.refresh_state:
            await plan_type.refresh_state(self._coordinator)
        live_warnings = await plan_type.live_warnings(arguments, self._coordinator) if plan_type.live_warnings else ()
        if request.dry_run:
            plan = await planner.preview(plan_type, arguments, self._runner, self._coordinator)
        else:
            await planner.require_consent(plan_type, arguments, self._runner, self._coordinator)
            operator = f"operator/{CALLER.get().name}"
            plan = await off_loop.run(
                lambda: planner.start(plan_type, arguments, self._runner, self._coordinator, operator)
            )
        plan = msgspec.structs.replace(plan, warnings=(*plan.warnings, *live_warnings))
        return wire.StartPlanResponse(plan=document.encode(plan))

    async def WatchOperation(
        self, request: wire.WatchOperationRequest, context: Any
    ) -> AsyncIterator[wire.WatchOperationResponse]:
        if request.once:
            yield wire.WatchOperationResponse(operation=document.encode(self._runner.state(request.id)))
        elif request.differences:
            async for state, positions in differences(self._runner.watch(request.id)):
                yield wire.WatchOperationResponse(operation=document.encode(state), positions=positions)
        else:
            async for state in self._runner.watch(request.id):
                yield wire.WatchOperationResponse(operation=document.encode(state))

    async def AbortOperation(self, request: wire.AbortOperationRequest, context: Any) -> wire.AbortOperationResponse:
        state = self._runner.pause(request.id) if request.pause else self._runner.abort(request.id)
        return wire.AbortOperationResponse(operation=document.encode(state))

    async def ResumeOperation(self, request: wire.ResumeOperationRequest, context: Any) -> wire.ResumeOperationResponse:
        checks = tuple(request.ignored_checks)
        workloads = tuple(request.ignored_workloads)
        state = await off_loop.run(lambda: self._runner.resume(request.id, checks, workloads))
        return wire.ResumeOperationResponse(operation=document.encode(state))

    async def WatchEvents(
        self, request: wire.WatchEventsRequest, context: Any
    ) -> AsyncIterator[wire.WatchEventsResponse]:
        last_number = 0
        while True:
            change_count = self._coordinator.changed.count
            for number, event in self._coordinator.records.events(last_number):
                last_number = number
                if not request.host or request.host == event.host:
                    yield wire.WatchEventsResponse(event=document.encode(event))
            if not request.follow:
                return
            await self._coordinator.changed.wait(change_count)

    async def ReadLog(self, request: wire.ReadLogRequest, context: Any) -> AsyncIterator[wire.ReadLogResponse]:
        query = decode_request(request.query, LogQuery, "the log query")
        if query.component == support.COMPONENT:  # every host has the files for a support bundle
            self._coordinator.records.require_host(request.host)
        else:
            require_run_mode(self._coordinator.publisher.spec(request.host), query.component)
        if self._coordinator.sessions.session(request.host).connections <= 0:
            raise Unavailable(
                f"cannot read logs: the agent on {request.host} is not connected",
                f"run `systemctl status kubefort-agent` on {request.host}",
            )
        async with contextlib.aclosing(self._coordinator.questions.logs.read(request.host, query)) as batches:
            async for lines in batches:
                yield wire.ReadLogResponse(lines=lines)

    async def CreateToken(self, request: wire.CreateTokenRequest, context: Any) -> wire.CreateTokenResponse:
        if request.role not in get_args(Role):
            raise InvalidInput(f"role {request.role!r} is not one of {', '.join(get_args(Role))}")
        role = cast(Role, request.role)
        if request.host:
            check_host_name(request.host)
        labels = dict(request.labels)
        taints = decode_request(request.taints or b"[]", tuple[Taint, ...], "the taints")
        clocks.require_undisputed(self._coordinator, "create a token")
        token = self._coordinator.tokens.create(
            role,
            request.lifetime_s,
            request.uses,
            host=request.host,
            created_by=CALLER.get().name,
            labels=labels,
            taints=taints,
            pool=request.pool,
        )
        address = ",".join(replication.join_addresses(self._coordinator))
        ca_cert_hash = self._coordinator.pki.ca_cert_hash
        command = f"kfctl join {address} --token {token} --ca-cert-hash {ca_cert_hash}"
        return wire.CreateTokenResponse(
            token=token,
            join_command=command,
            address=address,
            ca_cert_hash=ca_cert_hash,
            expires=self._coordinator.clock() + (request.lifetime_s or TOKEN_LIFETIME_S),
        )

    async def ListTokens(self, request: wire.ListTokensRequest, context: Any) -> wire.ListTokensResponse:
        return wire.ListTokensResponse(
            tokens=[
                wire.Token(
                    id=token.id,
                    role=token.role,
                    uses_left=token.uses_left,
                    expires=token.expires,
                    host=token.host,
                    pool=token.pool,
                )
                for token in self._coordinator.tokens.valid()
            ]
        )

    async def DeleteToken(self, request: wire.DeleteTokenRequest, context: Any) -> wire.DeleteTokenResponse:
        token_id = request.id.partition(".")[0]  # the request may have the whole token, ID.SECRET
        if not self._coordinator.records.delete_token(token_id):
            raise Refused(f"token {token_id} not found", "run `kfctl token list`")
        return wire.DeleteTokenResponse()

    async def RevokeHost(self, request: wire.RevokeHostRequest, context: Any) -> wire.RevokeHostResponse:
        self._coordinator.records.require_host(request.name)
        with self._coordinator.publisher.transaction(request.name):
            self._coordinator.publisher.update_host(request.name, key_hashes=(), contested="")
            feature.notice(self._coordinator, hooks.HostRevoked(request.name))
            for token in self._coordinator.records.tokens():
                if token.host == request.name:  # the host may have seen it
                    self._coordinator.records.delete_token(token.id)
        self._coordinator.sessions.session(request.name).status = None
        message = f"{CALLER.get().name} revoked the client certificate of {request.name}"
        self._coordinator.events.record(request.name, "HostRevoked", message, warning=True)
        return wire.RevokeHostResponse()

    async def PauseHost(self, request: wire.PauseHostRequest, context: Any) -> wire.PauseHostResponse:
        coordinator = self._coordinator
        name = request.name
        operator = CALLER.get().name
        if not coordinator.records.require_host(name).joined:
            raise Refused(f"{name} has not joined the cluster yet", "run `kfctl nodes` to see its state")
        if request.seconds > 0:
            coordinator.publisher.update_host(name, paused_until=coordinator.clock() + request.seconds)
            coordinator.events.record(name, "Paused", f"{operator} paused {name} for {request.seconds:.0f} s")
        else:
            coordinator.publisher.update_host(name, paused_until=0.0)
            coordinator.events.record(name, "Unpaused", f"{operator} unpaused {name}")
        try:
            await within(LIVENESS_TIMEOUT_S, self._wait_until_observed(name))
        except TimeoutError as error:
            raise Unavailable(
                f"the change is saved, but the agent on {name} has not acknowledged it: it is busy or not connected",
                f"wait for the agent; check `kfctl status`, and `systemctl status kubefort-agent` on {name}",
            ) from error
        return wire.PauseHostResponse()

    async def _wait_until_observed(self, name: str) -> None:
        """Wait until a host's agent has observed its latest spec."""
        changed = self._coordinator.changed
        while True:
            change_count = changed.count
            status = self._coordinator.sessions.status_of(name)
            generation = self._coordinator.publisher.generation(name)
            if status is not None and status.observed_generation >= generation:
                return
            await changed.wait(change_count)

    async def IssueKubeconfig(self, request: wire.IssueKubeconfigRequest, context: Any) -> wire.IssueKubeconfigResponse:
        coordinator = self._coordinator
        cluster = coordinator.records.require_cluster().cluster
        control_planes = coordinator.hosts.control_planes()
        if not control_planes or not cluster.endpoint:
            raise Refused("the cluster has no control plane yet", "wait for `kfctl init` to finish")
        operator = coordinator.records.operator(CALLER.get().name)
        if operator is None:
            raise Refused("cannot issue a kubeconfig: you have been revoked")
        is_for_operator = not request.HasField("user") and not request.groups
        if is_for_operator:
            user = operator.kubernetes_user or operators.new_kubernetes_user(operator.name)
            default_lifetime_s = CERTIFICATE_LIFETIME.total_seconds()
        else:
            users.check(request.user, request.groups)
            user = request.user
            default_lifetime_s = USER_LIFETIME_S
        clocks.require_undisputed(coordinator, "issue a kubeconfig")
        ca = coordinator.credentials.ca("kubernetes")
        lifetime = users.lifetime(request.lifetime_s or default_lifetime_s, ca)
        response = wire.IssueKubeconfigResponse(
            certificate=ca.sign(request.csr, user, tuple(dict.fromkeys(request.groups)), lifetime=lifetime),
            ca=ca.certificate,
            server=f"https://{cluster.endpoint}",
            cluster_name=cluster.name,
        )
        if is_for_operator:
            coordinator.records.put_operator(msgspec.structs.replace(operator, kubernetes_user=user))
            response.not_bound = await operator_binding.not_reconciled(coordinator) or ""
        return response

    async def AddBundle(self, request: wire.AddBundleRequest, context: Any) -> wire.AddBundleResponse:
        manifest = await bundle_admission.add(
            self._coordinator, Path(request.directory), tuple(request.initial_keys), keep_addons=request.keep_addons
        )
        memory.trim()
        not_copied = await replication.copied(self._coordinator)
        return wire.AddBundleResponse(kubernetes_version=manifest.kubernetes_version, not_copied=not_copied)

    async def UploadFile(self, request: wire.UploadFileRequest, context: Any) -> wire.UploadFileResponse:
        """Store a piece of an uploaded file. A request without a file name deletes the upload."""
        uploads = self._coordinator.uploads
        if not request.name:
            await asyncio.to_thread(uploads.remove, request.upload)
            return wire.UploadFileResponse()
        directory = await asyncio.to_thread(uploads.write, request.upload, request.name, request.offset, request.data)
        return wire.UploadFileResponse(directory=str(directory))

    async def StoreFile(self, request: wire.StoreFileRequest, context: Any) -> wire.StoreFileResponse:
        if len(request.content) > MAX_BYTES:
            raise InvalidInput(f"the file has {len(request.content)} bytes, expected at most {MAX_BYTES}")
        return wire.StoreFileResponse(source=self._coordinator.pki.store_file(request.content, dry_run=request.dry_run))

    async def ListBundles(self, request: wire.ListBundlesRequest, context: Any) -> wire.ListBundlesResponse:
        reasons_by_version: dict[str, Sequence[str]] = {}
        for installed_feature in installed_features(self._coordinator):
            reasons_by_version.update(installed_feature.describe_bundles(self._coordinator))
        return wire.ListBundlesResponse(
            bundles=[
                wire.Bundle(
                    kubernetes_version=manifest.kubernetes_version,
                    etcd_version=manifest.etcd_version,
                    artifacts=len(manifest.artifacts),
                    size=manifest.size,
                    kept_for=reasons_by_version.get(manifest.kubernetes_version, ()),
                    architecture=manifest.architecture,
                )
                for manifest in self._coordinator.bundles.all()
            ]
        )

    async def ListOperators(self, request: wire.ListOperatorsRequest, context: Any) -> wire.ListOperatorsResponse:
        caller_name = CALLER.get().name
        return wire.ListOperatorsResponse(
            operators=[
                wire.Operator(
                    name=operator.name,
                    keys=len(operator.key_hashes),
                    caller=operator.name == caller_name,
                    role=operator.role,
                    created_by=operator.created_by,
                )
                for operator in self._coordinator.records.operators()
            ]
        )

    async def CreateOperator(self, request: wire.CreateOperatorRequest, context: Any) -> wire.CreateOperatorResponse:
        coordinator = self._coordinator
        name = request.name
        role = operators.parse_role(request.role)
        creator = CALLER.get()
        operators.check_new(coordinator.records, name)
        certificate = coordinator.pki.fleet_ca.sign(request.csr, name, (identity.OPERATORS,))
        if request.dry_run:
            return wire.CreateOperatorResponse()
        key_hash = identity.certificate_hash(certificate)
        coordinator.records.put_operator(OperatorRecord(name, (key_hash,), role, created_by=creator.name))
        coordinator.events.record("", "OperatorCreated", f"{creator.name} created {name} with the role {role}")
        return wire.CreateOperatorResponse(certificate=certificate)

    async def SetOperatorRole(self, request: wire.SetOperatorRoleRequest, context: Any) -> wire.SetOperatorRoleResponse:
        role = operators.parse_role(request.role)
        tokens, remaining = await self._change_operator(request, role)
        return wire.SetOperatorRoleResponse(deleted_tokens=tokens, remaining_access=remaining)

    async def RevokeOperator(self, request: wire.RevokeOperatorRequest, context: Any) -> wire.RevokeOperatorResponse:
        records = self._coordinator.records
        tokens, remaining = await self._change_operator(request, role=None)
        created = [operator.name for operator in records.operators() if operator.created_by == request.name]
        return wire.RevokeOperatorResponse(deleted_tokens=tokens, created_operators=created, remaining_access=remaining)

    async def _change_operator(
        self, request: wire.SetOperatorRoleRequest | wire.RevokeOperatorRequest, role: OperatorRole | None
    ) -> tuple[list[str], wire.RemainingAccess | None]:
        """Give an operator a role, or revoke it for None. Return the deleted tokens, and what access has not ended."""
        coordinator = self._coordinator
        name = request.name
        caller = CALLER.get().name
        tokens = operators.set_role(coordinator.records, name, role, force=request.force, dry_run=True)
        operator = coordinator.records.operator(name)
        if request.dry_run or operator is None:
            return tokens, None

        loses_kubeconfigs = bool(operator.kubernetes_user) and role != "admin"
        remaining = None
        if loses_kubeconfigs and name == caller:
            # A call is cancelled when its caller loses the role, so it could not wait for the API afterwards.
            coordinator.records.put_operator(msgspec.structs.replace(operator, kubernetes_user=""))
            remaining = await operator_binding.withdraw(coordinator, operator.kubernetes_user)
        tokens = operators.set_role(coordinator.records, name, role, force=request.force, dry_run=False)
        if role is None:
            coordinator.events.record("", "OperatorRevoked", f"{caller} revoked {name}", warning=True)
        else:
            coordinator.events.record("", "OperatorRoleChanged", f"{caller} gave {name} the role {role}")
        if loses_kubeconfigs and name != caller:
            remaining = await operator_binding.withdraw(coordinator, operator.kubernetes_user)
        if remaining is None:
            return tokens, None
        return tokens, wire.RemainingAccess(message=remaining.message, hint=remaining.hint)

    async def ReadAudit(self, request: wire.ReadAuditRequest, context: Any) -> wire.ReadAuditResponse:
        if request.limit < 0:
            raise InvalidInput(f"the limit is {request.limit}, expected 0 or more")
        # A page begins below the (time, ID) of the last entry of the previous page. The first begins at the newest.
        before = (math.inf, "")
        if request.page:
            before = document.decode(request.page, tuple[float, str], "the page of the audit log")
        limit = min(request.limit or AUDIT_PAGE, AUDIT_PAGE)
        # One more entry than the limit shows whether there is another page.
        entries = await self._coordinator.audit.read(request.user, request.since, before, limit + 1)
        page = entries[:limit]
        response = wire.ReadAuditResponse(entries=document.encode(page))
        if len(entries) > limit:
            response.next_page = document.encode((page[-1].time, page[-1].id))
        return response
