"""Phases for those who read the cluster's keys through the Kubernetes API, between two steps of the hosts."""

from __future__ import annotations

import base64
import hashlib
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

from kubefort_coordinator.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.clients.kubernetes.workloads import KEYS, KINDS, restart, rollout_status, uses_api
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all

Object = dict[str, Any]

AT_ONCE = 5
"""Workloads whose pods are replaced at the same time."""

TOKENS = "type=kubernetes.io/service-account-token"
REQUEST_HEADER = "requestheader-client-ca-file"
CLIENT = "client-ca-file"


@dataclass(frozen=True)
class PublishCABundle(Phase):
    """Pods find in their volumes whom to trust: the controller manager has written it into every namespace."""

    name: ClassVar[str] = "publish-ca-bundle"

    @property
    def title(self) -> str:
        return "Wait until every namespace has the authorities that count"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted, kubernetes = coordinator.credentials.ca("kubernetes").certificate, coordinator.kubernetes()
        maps = await kubernetes.list("ConfigMap", fields="metadata.name=kube-root-ca.crt")
        waits = [
            f"kube-root-ca.crt in {each['metadata']['namespace']}"
            for each in maps
            if (each.get("data") or {}).get("ca.crt", "").strip() != wanted.strip()
        ]
        encoded = base64.b64encode(wanted.encode()).decode()
        waits += [
            f"the Secret {each['metadata']['name']} in {each['metadata']['namespace']}"
            for each in await kubernetes.list("Secret", fields=TOKENS)
            if (each.get("data") or {}).get("ca.crt") != encoded
        ]
        return wait_for_all([f"{each} to have them" for each in waits], 2.0)


@dataclass(frozen=True)
class RestartPods(Phase):
    """Pods read whom to trust when they start: each workload replaces its own, in the way it is set up for."""

    name: ClassVar[str] = "restart-pods"
    deadline: ClassVar[float] = 14400.0

    @property
    def title(self) -> str:
        return "Replace the pods that use the API, so that they trust the new authority"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        mark = hashlib.sha256(coordinator.credentials.ca("kubernetes").certificate.encode()).hexdigest()[:16]
        found = [(kind, each) for kind in KINDS for each in await kubernetes.list(kind, api_version="apps/v1")]
        waits: list[str] = []
        for system in (True, False):
            for kind, workload in found:
                metadata = workload["metadata"]
                if not uses_api(workload) or (metadata["namespace"] == "kube-system") is not system:
                    continue
                patch = restart(workload, mark)
                if patch and len(waits) < AT_ONCE:
                    await kubernetes.patch(kind, metadata["name"], patch, metadata["namespace"], "apps/v1")
                if why := "not begun" if patch else rollout_status(workload):
                    waits.append(f"{kind} {metadata['namespace']}/{metadata['name']} to replace its pods ({why})")
            if waits:
                break
        return wait_for_all(waits, 2.0)


@dataclass(frozen=True)
class RenewTokens(Phase):
    """Tokens that lie in Secrets are signed anew: the controller manager does so where there is none."""

    name: ClassVar[str] = "renew-tokens"

    @property
    def title(self) -> str:
        return "Sign the tokens in Secrets with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation, kubernetes = coordinator.records.require_cluster().rotation, coordinator.kubernetes()
        if rotation is None:
            return DONE
        mark, waits = f"{rotation.done_at:.0f}", []
        for secret in await kubernetes.list("Secret", fields=TOKENS):
            metadata = secret["metadata"]
            if (metadata.get("annotations") or {}).get(KEYS) != mark:
                patch = {"metadata": {"annotations": {KEYS: mark}}, "data": {"token": None}}
                await _patch_secret(kubernetes, metadata, patch)
                waits.append(metadata)
            elif not (secret.get("data") or {}).get("token"):
                waits.append(metadata)
        return wait_for_all([f"a new token in the Secret {m['namespace']}/{m['name']}" for m in waits], 2.0)


@dataclass(frozen=True)
class AwaitTokens(Phase):
    """Until pods have tokens of the new key only: kubelet renews them within `seconds`."""

    seconds: float = 0.0
    name: ClassVar[str] = "await-tokens"
    deadline: ClassVar[float] = 30 * 86400.0

    @property
    def title(self) -> str:
        return "Wait until no pod has a token of the old key any more"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None or rotation.done != "use":
            return DONE
        left = rotation.done_at + self.seconds - coordinator.clock()
        return DONE if left <= 0 else Wait(f"the last of them to end, in {left / 60:.0f} min at most", min(left, 60.0))


@dataclass(frozen=True)
class ReencryptSecrets(Phase):
    """Every Secret is written again, which seals it with the key in use."""

    name: ClassVar[str] = "reencrypt-secrets"
    deadline: ClassVar[float] = 14400.0

    @property
    def title(self) -> str:
        return "Encrypt every Secret with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        for secret in await kubernetes.list("Secret"):
            await _patch_secret(kubernetes, secret["metadata"], {})
        return DONE


async def _patch_secret(kubernetes: KubernetesClient, metadata: Object, patch: Object) -> None:
    """One that is gone meanwhile needs nothing."""
    try:
        await kubernetes.patch("Secret", metadata["name"], patch, metadata["namespace"])
    except ApiError as error:
        if error.code != 404:
            raise


@dataclass(frozen=True)
class DropOldCAs(Phase):
    """Aggregated API servers trust the new authorities only: API servers add to this ConfigMap, and never take away."""

    name: ClassVar[str] = "drop-old-cas"

    @property
    def title(self) -> str:
        return "Take the old authorities from extension-apiserver-authentication"

    async def run(self, coordinator: Coordinator) -> Outcome:
        fields: tuple[tuple[str, Literal["kubernetes", "front-proxy"]], ...] = (
            (CLIENT, "kubernetes"),
            (REQUEST_HEADER, "front-proxy"),
        )
        data = {field: coordinator.credentials.ca(name).certificate for field, name in fields}
        name, namespace = "extension-apiserver-authentication", "kube-system"
        await coordinator.kubernetes().patch("ConfigMap", name, {"data": data}, namespace)
        return DONE
