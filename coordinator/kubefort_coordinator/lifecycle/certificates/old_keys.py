"""Phases that remove earlier keys from the API objects: in a key rotation, and again after an etcd restore."""

from dataclasses import dataclass
from http import HTTPStatus
from typing import ClassVar

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.lifecycle.workloads.eviction import full_name

REQUEST_HEADER = "requestheader-client-ca-file"
CLIENT = "client-ca-file"


@dataclass(frozen=True)
class ReencryptSecrets(Phase):
    """Rewrite every Secret, which encrypts it with the current key."""

    name: ClassVar[str] = "reencrypt-secrets"
    title: ClassVar[str] = "Re-encrypt all Secrets with the new key"
    deadline: ClassVar[float] = 14400.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        names: list[str] = []
        async for page in kubernetes.pages("Secret"):
            names += [full_name(secret) for secret in page]
        for name in names:
            await patch_object(kubernetes, "Secret", name, {})
        return DONE


async def patch_object(kubernetes: KubernetesClient, kind: str, namespaced_name: str, patch: Object) -> None:
    """Patch the Secret or workload "namespace/name", unless it has been deleted in the meantime."""
    namespace, _, name = namespaced_name.partition("/")
    api_version = "v1" if kind == "Secret" else "apps/v1"
    try:
        await kubernetes.patch(kind, name, patch, namespace, api_version)
    except ApiError as error:
        if error.code != HTTPStatus.NOT_FOUND:
            raise


@dataclass(frozen=True)
class DropOldCAs(Phase):
    """Make aggregated API servers trust only the new CAs. kube-apiserver only ever adds CAs to this ConfigMap."""

    name: ClassVar[str] = "drop-old-cas"
    title: ClassVar[str] = "Remove the old CAs from extension-apiserver-authentication"

    async def run(self, coordinator: Coordinator) -> Outcome:
        data = {
            CLIENT: coordinator.credentials.ca("kubernetes").certificate,
            REQUEST_HEADER: coordinator.credentials.ca("front-proxy").certificate,
        }
        name = "extension-apiserver-authentication"
        namespace = "kube-system"
        await coordinator.kubernetes().patch("ConfigMap", name, {"data": data}, namespace)
        return DONE
