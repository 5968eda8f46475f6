"""Phases that update workloads and API objects between the steps of a key rotation."""

import base64
import hashlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import ClassVar

from kubefort.kubeadm.names import PROXY
from kubefort.model.document import Object
from kubefort.model.text import format_names

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.lifecycle.certificates.old_keys import patch_object
from kubefort_coordinator.lifecycle.objects import kube_proxy
from kubefort_coordinator.lifecycle.workloads.controllers import KEYS, KINDS, restart, rollout_status, uses_api
from kubefort_coordinator.lifecycle.workloads.eviction import full_name

MAX_CONCURRENT = 5
"""The maximum number of workloads that restart concurrently."""

SERVICE_ACCOUNT_SELECTOR = "type=kubernetes.io/service-account-token"
_MAX_ERROR_LENGTH = 300
_CA_STAMP_LENGTH = 16


async def _mutable_objects(coordinator: Coordinator, kind: str, field_selector: str) -> AsyncIterator[Object]:
    """Yield the objects that can be updated, and report the others, for which a rotation would wait forever."""
    immutable_names = []
    async for page in coordinator.kubernetes().pages(kind, fields=field_selector):
        for api_object in page:
            if api_object.get("immutable"):
                immutable_names.append(full_name(api_object))
            elif "deletionTimestamp" not in api_object["metadata"]:  # a finalizer can keep it forever
                yield api_object
    if immutable_names:
        message = f"immutable {kind}s keep the old keys until they are recreated: {format_names(immutable_names)}"
        coordinator.events.warn_rarely("", f"{kind}NotRotated", message)


async def _try_patch(coordinator: Coordinator, kind: str, api_object: Object, patch: Object) -> bool:
    """Patch an object and return True, or report it and return False if it is too large for our annotation.

    In kube-system, that failure raises ApiError like any other.
    """
    try:
        await patch_object(coordinator.kubernetes(), kind, full_name(api_object), patch)
    except ApiError as error:
        is_too_large = error.code in (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)
        if not is_too_large or api_object["metadata"]["namespace"] == "kube-system":
            raise
        cause = error.message[:_MAX_ERROR_LENGTH]
        message = f"{kind} {full_name(api_object)} keeps the old keys until it is recreated: {cause}"
        coordinator.events.warn_rarely("", f"{kind}NotRotated", message)
        return False
    return True


@dataclass(frozen=True)
class PublishCABundle(Phase):
    """Wait until the controller manager has published the CA bundle, which pods mount, to every namespace."""

    name: ClassVar[str] = "publish-ca-bundle"
    title: ClassVar[str] = "Wait for the CA bundle to reach every namespace"

    async def run(self, coordinator: Coordinator) -> Outcome:
        bundle = coordinator.credentials.ca("kubernetes").certificate
        outdated = []
        async for config_map in _mutable_objects(coordinator, "ConfigMap", "metadata.name=kube-root-ca.crt"):
            data = config_map.get("data") or {}
            if data.get("ca.crt", "").strip() != bundle.strip():
                outdated.append(f"kube-root-ca.crt in {config_map['metadata']['namespace']}")
        encoded_bundle = base64.b64encode(bundle.encode()).decode()
        async for secret in _mutable_objects(coordinator, "Secret", SERVICE_ACCOUNT_SELECTOR):
            data = secret.get("data") or {}
            if data.get("ca.crt") != encoded_bundle:
                outdated.append(f"the Secret {secret['metadata']['name']} in {secret['metadata']['namespace']}")
        return wait_for_all([f"{name} to contain the CA bundle" for name in outdated], 2.0)


@dataclass(frozen=True)
class RestartPods(Phase):
    """Restart each workload with its own update strategy, because pods load the CA bundle only at startup."""

    max_unavailable: str = ""
    _pace: kube_proxy.DaemonSetPace = field(
        default_factory=kube_proxy.DaemonSetPace, init=False, compare=False, repr=False
    )
    name: ClassVar[str] = "restart-pods"
    title: ClassVar[str] = "Restart workloads that use the API so that they trust the new CA"
    deadline: ClassVar[float] = 14400.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        # A restart writes this stamp to the pod template, so that each workload restarts once for this CA bundle.
        bundle = coordinator.credentials.ca("kubernetes").certificate
        stamp = hashlib.sha256(bundle.encode()).hexdigest()[:_CA_STAMP_LENGTH]
        system_workloads = []
        other_workloads = []
        for kind in KINDS:
            for workload in await kubernetes.list(kind, api_version="apps/v1"):
                if workload["metadata"]["namespace"] == "kube-system":
                    system_workloads.append((kind, workload))
                else:
                    other_workloads.append((kind, workload))

        # The other workloads restart only after those of kube-system have rolled out.
        if waits := await self._restart_workloads(coordinator, system_workloads, stamp):
            return wait_for_all(waits, 2.0, later=len(system_workloads) + len(other_workloads))
        waits = await self._restart_workloads(coordinator, other_workloads, stamp)
        return wait_for_all(waits, 2.0)

    async def _restart_workloads(
        self, coordinator: Coordinator, workloads: list[tuple[str, Object]], stamp: str
    ) -> list[str]:
        """Restart those (kind, workload) pairs that use the API, MAX_CONCURRENT at a time. Return what to wait for."""
        waits: list[str] = []
        for kind, workload in workloads:
            if not uses_api(workload):
                continue
            name = f"{workload['metadata']['namespace']}/{workload['metadata']['name']}"
            # `restart` only builds the patch, which is empty if the workload was already restarted for `stamp`.
            restart_patch = restart(workload, stamp)
            if restart_patch:
                # Each entry of `waits` is an unfinished workload. Beyond the limit, a later call sends the patch.
                if len(waits) < MAX_CONCURRENT:
                    is_patched = await _try_patch(coordinator, kind, workload, restart_patch)
                    if not is_patched:
                        continue  # `_try_patch` has reported it
                waits.append(f"{kind} {name} to roll out (not started)")
                continue

            # An earlier call has restarted this workload.
            if kind == "DaemonSet" and name == f"kube-system/{PROXY}":
                await self._pace.adjust(coordinator, workload, self.max_unavailable)
            if progress := rollout_status(workload):
                waits.append(f"{kind} {name} to roll out ({progress})")
        return waits


@dataclass(frozen=True)
class RenewTokens(Phase):
    """Clear the token in each service account Secret, so that the controller manager issues a new one."""

    name: ClassVar[str] = "renew-tokens"
    title: ClassVar[str] = "Reissue service account token Secrets with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None:
            return DONE
        # The stamp marks a Secret whose token this rotation has cleared, so that it is cleared only once.
        stamp = f"{rotation.done_at:.0f}"
        without_token = []
        async for secret in _mutable_objects(coordinator, "Secret", SERVICE_ACCOUNT_SELECTOR):
            annotations = secret["metadata"].get("annotations") or {}
            data = secret.get("data") or {}
            if annotations.get(KEYS) != stamp:
                patch = {"metadata": {"annotations": {KEYS: stamp}}, "data": {"token": None}}
                if await _try_patch(coordinator, "Secret", secret, patch):
                    without_token.append(full_name(secret))
            elif not data.get("token"):
                without_token.append(full_name(secret))
        return wait_for_all([f"a new token in the Secret {name}" for name in without_token], 2.0)


@dataclass(frozen=True)
class AwaitTokens(Phase):
    """Wait `seconds` from the `use` step, the time within which the kubelet refreshes every pod's token."""

    seconds: float = 0.0
    name: ClassVar[str] = "await-tokens"
    title: ClassVar[str] = "Wait for pods to get tokens signed with the new key"
    deadline: ClassVar[float] = 30 * 86400.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None or rotation.done != "use":
            return DONE
        if clocks.compare(coordinator).disputed:
            return Wait("the coordinator's clock to agree with those of the hosts; run `kfctl doctor`")
        wait_s = rotation.done_at + self.seconds - coordinator.clock()
        if wait_s <= 0:
            return DONE
        return Wait(f"old tokens to be refreshed (up to {wait_s / 60:.0f} min)", min(wait_s, 60.0), planned=True)
