"""Keep the ClusterRoleBinding that makes the operators' kubeconfigs work equal to the operators' records.

Kubernetes cannot revoke a certificate. So an operator's certificate has a user name of its own and no group, and its
only rights come from this binding.
"""

import asyncio
from collections.abc import Awaitable
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.access import OPERATORS_BINDING
from kubefort.model.document import Object
from kubefort.model.text import format_names, printable
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes import shapes
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, WebhookFailed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.pki import operators

KIND = "ClusterRoleBinding"
TERM = "kubefort.dev/term"
"""An annotation with the term of the coordinator that wrote the binding last."""

INTERVAL_S = 5.0
RETRY_S = 1.0
"""The interval while the API is down. A restore of etcd stops the API, and can bring back a revoked operator."""
REQUEST_S = 12.0
"""How long each step of an operator's request waits for the API. It outlasts one API server that does not answer."""


class _Writer:
    """Lets one task at a time compare and write, so that no write from older records follows one from newer ones."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()


class RemainingAccess(NamedTuple):
    """Why a kubeconfig may still work, and what to do about it."""

    message: str
    hint: str


async def reconcile(coordinator: Coordinator, *, yields_to_successor: bool = False) -> None:
    """Make the binding name exactly the users that the records allow. Raises the errors of KubernetesClient.

    With `yields_to_successor`, leave a binding alone that a coordinator with a higher term has written.
    """
    async with coordinator.memory(_Writer).lock:
        api = coordinator.kubernetes()
        live = await api.get(KIND, OPERATORS_BINDING, api_version=shapes.RBAC)
        term = coordinator.records.require_cluster().term
        if live is not None and yields_to_successor and _term_of(live) > term:
            raise KubefortError(
                f"a coordinator that was restored or took over has written the {KIND} {OPERATORS_BINDING}; "
                "if there is none, delete the binding"
            )
        subjects = [shapes.user(name) for name in operators.kubernetes_admins(coordinator.records)]
        wanted = shapes.binding(OPERATORS_BINDING, "cluster-admin", subjects)
        wanted["metadata"]["annotations"] = {TERM: str(term)}
        await _write(api, wanted, live)


def _term_of(binding: Object) -> int:
    text = (binding["metadata"].get("annotations") or {}).get(TERM, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 20 else 0


async def _write(api: KubernetesClient, wanted: Object, live: Object | None) -> None:
    """Make the binding `live` equal to `wanted`. A cluster in which no operator has a kubeconfig gets no binding."""
    if live is not None and live["roleRef"] != wanted["roleRef"]:
        # The role of a binding is immutable.
        await api.delete(KIND, OPERATORS_BINDING, api_version=shapes.RBAC)
        live = None
    if live is None:
        if wanted["subjects"] and not await api.create_if_missing(wanted):
            raise Unavailable(f"the {KIND} {OPERATORS_BINDING} was created concurrently, or is still being deleted")
        return
    if (live.get("subjects") or []) == wanted["subjects"] and _term_of(live) == _term_of(wanted):
        return
    # With the version, a request that timed out and arrives late cannot undo a later one.
    metadata = {**wanted["metadata"], "resourceVersion": live["metadata"]["resourceVersion"]}
    patch = {"metadata": metadata, "subjects": wanted["subjects"]}
    await api.patch(KIND, OPERATORS_BINDING, patch, api_version=shapes.RBAC)


async def not_reconciled(coordinator: Coordinator) -> str | None:
    """Reconcile the binding for an operator's request. Return why that has failed, or None."""
    return await _failure_of(_reconcile_despite_conflict(coordinator))


async def _reconcile_despite_conflict(coordinator: Coordinator) -> None:
    try:
        await reconcile(coordinator)
    except ApiError as error:
        # An API server may have applied the change and lost its answer, so that the next one reports a conflict.
        if error.reason != "Conflict":
            raise
        await reconcile(coordinator)


async def _failure_of(work: Awaitable[None]) -> str | None:
    try:
        await within(REQUEST_S, work)
    except KubefortError as error:
        return error.message
    except TimeoutError:
        return f"the Kubernetes API did not answer within {REQUEST_S:g} s"
    return None


async def withdraw(coordinator: Coordinator, user: str) -> RemainingAccess | None:
    """End the access of a user that the records no longer allow. Return what remains, or None if it has ended."""
    if failure := await not_reconciled(coordinator):
        return RemainingAccess(
            f"its kubeconfigs may still work: cannot change the {KIND} {OPERATORS_BINDING}: {failure}",
            "the coordinator keeps trying; run `kfctl doctor`, and then check that "
            f"`kubectl get clusterrolebindings,rolebindings --all-namespaces -o wide` does not list {user}",
        )
    bindings: list[str] = []

    async def find_bindings() -> None:
        bindings.extend(await _bindings_of(coordinator.kubernetes(), user))

    if failure := await _failure_of(find_bindings()):
        return RemainingAccess(
            f"cannot check whether its kubeconfigs have rights other than those that Kubefort gave them: {failure}",
            f"check that `kubectl get clusterrolebindings,rolebindings --all-namespaces -o wide` does not list {user}",
        )
    if bindings:
        return RemainingAccess(
            f"its kubeconfigs keep the rights of bindings that Kubefort did not create: {format_names(bindings)}",
            f"remove the user {user} from them with `kubectl edit`",
        )
    return None


async def _bindings_of(api: KubernetesClient, user: str) -> list[str]:
    """Return "KIND NAME" or "KIND NAMESPACE/NAME" of each binding that names a user."""
    descriptions = []
    for kind in (KIND, "RoleBinding"):
        async for page in api.pages(kind, api_version=shapes.RBAC):
            for binding in page:
                subjects = binding.get("subjects") or ()
                if any(subject["kind"] == "User" and subject["name"] == user for subject in subjects):
                    metadata = binding["metadata"]
                    path = f"{metadata.get('namespace', '')}/{metadata['name']}".removeprefix("/")
                    descriptions.append(printable(f"{kind} {path}"))
    return descriptions


class OperatorBinding(Controller):
    """Repairs the binding after an outage of the API, a restore or an edit."""

    name = "operator-binding"
    interval_s = INTERVAL_S

    def record_changed(self, kind: str, name: str) -> None:
        if kind in ("operator", "cluster"):
            self.due.set()

    async def check(self) -> None:
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped:
            return
        self.interval_s = RETRY_S
        try:
            await reconcile(self._coordinator, yields_to_successor=True)
        except WebhookFailed as error:
            # No health check would report this as an outage, and a revoked operator keeps access meanwhile.
            raise KubefortError(f"cannot change the {KIND} {OPERATORS_BINDING}: {error.message}") from error
        self.interval_s = INTERVAL_S
