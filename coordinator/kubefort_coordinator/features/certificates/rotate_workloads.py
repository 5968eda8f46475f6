"""Phases that update workloads and API objects between the steps of a key rotation."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.kubeadm.names import PROXY
from kubefort.model.document import Object
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import clocks
from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.clients.kubernetes.drain import full_name
from kubefort_coordinator.core.clients.kubernetes.workloads import KEYS, KINDS, restart, rollout_status, uses_api
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.phases import kube_proxy
from kubefort_coordinator.features.certificates.old_keys import patch_object

MAX_CONCURRENT = 5
"""The maximum number of workloads that restart concurrently."""

TOKENS = "type=kubernetes.io/service-account-token"


async def _mutable(coordinator: Coordinator, kind: str, fields: str) -> AsyncIterator[Object]:
    """Yield the objects that can be updated, and report the others, for which a rotation would wait forever."""
    skipped = []
    async for page in coordinator.kubernetes().pages(kind, fields=fields):
        for each in page:
            if each.get("immutable"):
                skipped.append(full_name(each))
            elif "deletionTimestamp" not in each["metadata"]:  # a finalizer can keep it forever
                yield each
    if skipped:
        message = f"immutable {kind}s keep the old keys until they are recreated: {format_names(skipped)}"
        coordinator.events.warn_rarely("", f"{kind}NotRotated", message)


async def _mark(coordinator: Coordinator, kind: str, found: Object, patch: Object) -> bool:
    """Patch an object. Report it and return False if its owner has made it too large for our annotation."""
    try:
        await patch_object(coordinator.kubernetes(), kind, full_name(found), patch)
    except ApiError as error:
        if error.code not in (413, 422) or found["metadata"]["namespace"] == "kube-system":
            raise
        message = f"{kind} {full_name(found)} keeps the old keys until it is recreated: {error.message[:300]}"
        coordinator.events.warn_rarely("", f"{kind}NotRotated", message)
        return False
    return True


@dataclass(frozen=True)
class PublishCABundle(Phase):
    """Wait until the controller manager has published the CA bundle, which pods mount, to every namespace."""

    name: ClassVar[str] = "publish-ca-bundle"
    title: ClassVar[str] = "Wait for the CA bundle to reach every namespace"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = coordinator.credentials.ca("kubernetes").certificate
        waits = [
            f"kube-root-ca.crt in {each['metadata']['namespace']}"
            async for each in _mutable(coordinator, "ConfigMap", "metadata.name=kube-root-ca.crt")
            if (each.get("data") or {}).get("ca.crt", "").strip() != wanted.strip()
        ]
        encoded = base64.b64encode(wanted.encode()).decode()
        waits += [
            f"the Secret {each['metadata']['name']} in {each['metadata']['namespace']}"
            async for each in _mutable(coordinator, "Secret", TOKENS)
            if (each.get("data") or {}).get("ca.crt") != encoded
        ]
        return wait_for_all([f"{wait} to contain the CA bundle" for wait in waits], 2.0)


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
        stamp = hashlib.sha256(coordinator.credentials.ca("kubernetes").certificate.encode()).hexdigest()[:16]
        found = [(kind, each) for kind in KINDS for each in await kubernetes.list(kind, api_version="apps/v1")]
        waits: list[str] = []
        for system in (True, False):
            for kind, workload in found:
                metadata = workload["metadata"]
                if not uses_api(workload) or (metadata["namespace"] == "kube-system") is not system:
                    continue
                patch = restart(workload, stamp)
                if patch and len(waits) < MAX_CONCURRENT and not await _mark(coordinator, kind, workload, patch):
                    continue
                if system and not patch and (kind, metadata["name"]) == ("DaemonSet", PROXY):
                    await self._pace.adjust(coordinator, workload, self.max_unavailable)
                if why := "not started" if patch else rollout_status(workload):
                    waits.append(f"{kind} {metadata['namespace']}/{metadata['name']} to roll out ({why})")
            if waits:
                return wait_for_all(waits, 2.0, later=len(found) if system else 0)
        return DONE


@dataclass(frozen=True)
class RenewTokens(Phase):
    """Clear the token in each service account Secret, so that the controller manager issues a new one."""

    name: ClassVar[str] = "renew-tokens"
    title: ClassVar[str] = "Reissue service account token Secrets with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None:
            return DONE
        stamp = f"{rotation.done_at:.0f}"
        waits = []
        async for secret in _mutable(coordinator, "Secret", TOKENS):
            name = full_name(secret)
            if (secret["metadata"].get("annotations") or {}).get(KEYS) != stamp:
                patch = {"metadata": {"annotations": {KEYS: stamp}}, "data": {"token": None}}
                if await _mark(coordinator, "Secret", secret, patch):
                    waits.append(name)
            elif not (secret.get("data") or {}).get("token"):
                waits.append(name)
        return wait_for_all([f"a new token in the Secret {name}" for name in waits], 2.0)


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
        return (
            DONE
            if wait_s <= 0
            else Wait(f"old tokens to be refreshed (up to {wait_s / 60:.0f} min)", min(wait_s, 60.0), planned=True)
        )
