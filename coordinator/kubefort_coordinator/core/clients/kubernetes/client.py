"""A small Kubernetes API client: JSON over mutual TLS, server-side apply, and node helpers.

ApiError      a server rejected the request (a KubefortError)
Unavailable   no server responded, or all are temporarily failing; the caller can retry
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import copy
import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, TypeVar
from urllib.parse import quote, urlencode

from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.document import Object
from kubefort.model.text import abridged, one_line, printable

from kubefort_coordinator.core.clients.kubernetes import http, large
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, Kind, group_path, object_path
from kubefort_coordinator.core.clients.kubernetes.statuses import parse, with_printable_status

T = TypeVar("T")

FIELD_MANAGER = "kubefort"
APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
_METADATA = "application/json;as=PartialObjectMetadata{};g=meta.k8s.io;v=v1,application/json"
_TABLE = "application/json;as=Table;g=meta.k8s.io;v=v1"
_PAGE = 500
PAGE_BYTES = 8 * 1024 * 1024
_BUSY = {429, 500, 502, 503, 504}
_NO_VERDICT = ("ServerTimeout", "ServiceUnavailable", "Timeout", "Unauthorized")
_BUDGET = "DisruptionBudget"
_DRY_RUN_TIMEOUT_S = 15.0
"""Longer than the API server waits for a webhook by default, so that its error names one that hangs."""
PLUGIN_NOT_READY = "NetworkPluginNotReady"
"""The reason that the container runtime gives (CRI), which kubelet copies into the message of the Ready condition."""
MANY = 50
"""Of more Nodes or pods than this, only a table is read, and then SAMPLES of the objects that are not ready."""
SAMPLES = 8


class ApiError(KubefortError):
    """The API server rejected a request. `code` is the HTTP status, `reason` the Status reason, such as "NotFound"."""

    def __init__(self, code: int, reason: str, message: str) -> None:
        super().__init__(f"the API server refused ({code} {reason}): {message}")
        self.code = code
        self.reason = reason


class NotServed(Unavailable):
    """The API server does not know a kind. A new CustomResourceDefinition takes a moment to be served."""


class Unexplained(Unavailable):
    """HTTP 500 without a reason. That is how the server reports errors of etcd, but also an apply of the wrong type."""


class WebhookFailed(Unavailable):
    """HTTP 500 InternalError. That is how the server reports an admission webhook that it cannot call."""


class ApiRefusal(NamedTuple):
    """The Status with which a budget, a quota, a policy or a webhook rejects a request. A webhook may use any code."""

    code: int
    reason: str
    message: str
    details: Object


class KubernetesClient:
    """A client for the first of `servers` ("https://host:6443") that responds.

    Every method raises Unavailable if no server gives a valid response, and ApiError if one rejects the request.
    `timeout` is in seconds per request and server. The certificates and the key are PEM. Clients that share
    `connections` start with the server that last responded to any of them, so that a dead one delays only one request.
    `before` is awaited before each request other than a GET.
    """

    def __init__(
        self,
        servers: Sequence[str],
        ca_pem: bytes,
        certificate_pem: bytes,
        key_pem: bytes,
        timeout: float = 10.0,
        connections: http.ConnectionPool | None = None,
        before: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.servers = tuple(server.rstrip("/") for server in servers)
        self.timeout = timeout
        self._context = http.client_context(ca_pem, certificate_pem, key_pem)
        self._connections = connections or http.ConnectionPool()
        self._before = before
        self._kinds = dict(KNOWN)
        self._is_dry = False

    def dry_running(self) -> KubernetesClient:
        """Return a client whose writes pass admission and validation, but change nothing (dryRun=All)."""
        client = copy.copy(self)
        client._is_dry = True
        client.timeout = max(self.timeout, _DRY_RUN_TIMEOUT_S)
        return client

    @property
    def server(self) -> str:
        """The server that responded last."""
        return self.servers[self._order()[0]]

    async def request(
        self, method: str, path: str, body: object = None, content_type: str = "application/json"
    ) -> Object:
        """Send a request to each server until one responds, and return the JSON response. `body` is encoded as JSON.

        If a response is lost, the request is sent again, so every request must be idempotent.
        """
        if self._is_dry and method == "DELETE" and isinstance(body, dict):
            body = {**body, "dryRun": ["All"]}  # with options in the body, the server ignores the query
        return await self._send(
            _document, method, path, b"" if body is None else json.dumps(body).encode(), content_type
        )

    async def _send(
        self,
        read: Callable[[str, http.Response], T],
        method: str,
        path: str,
        body: bytes = b"",
        content_type: str = "application/json",
        accept: str = "application/json",
        user: str = "",
        max_bytes: int | None = None,
    ) -> T:
        """Return the result of `read` for the first response for which it does not raise Unavailable."""
        if self._before and method != "GET":
            await self._before()
        if self._is_dry and method != "GET":
            path += "&dryRun=All" if "?" in path else "?dryRun=All"
        failure = Unavailable("no API server is known")
        for index in self._order():
            server = self.servers[index]
            try:
                response = await http.request(
                    self._context,
                    server,
                    method,
                    path,
                    body,
                    content_type,
                    self.timeout,
                    accept,
                    self._connections,
                    user,
                    max_bytes,
                )
                found = await large.decoded(response.body, partial(read, server, response))
            except http.TooLarge:
                raise
            except Unavailable as error:
                if self._is_dry and isinstance(error, WebhookFailed):
                    raise  # each server would wait for the webhook again, and a plan has little time
                failure = failure if isinstance(failure, (Unexplained, TimedOut, WebhookFailed)) else error
                continue
            self._connections.responded[self.servers] = index
            return found
        raise failure

    def lines(self, server: str, path: str) -> AsyncGenerator[bytes, None]:
        """Yield the lines of one server's response to a watch request, for as long as the server sends them."""
        return http.lines(self._context, server, path, self.timeout)

    async def ready(self) -> tuple[bool, str]:
        """Return whether /readyz succeeds on any server and, if not, the reason. Never raises."""
        try:
            await self._send(_readyz, "GET", "/readyz?verbose=1")
        except Unavailable as error:
            return False, error.message
        return True, ""

    async def version(self) -> str:
        """Return the server version, such as "v1.36.2"."""
        return str((await self.request("GET", "/version"))["gitVersion"])

    async def api_versions(self) -> builtins.list[str]:
        """Return each served API as "GROUP/VERSION" and "GROUP/VERSION/KIND", like Helm's Capabilities.APIVersions."""
        groups = (await self.request("GET", "/apis"))["groups"]
        versions = ["v1", *(each["groupVersion"] for group in groups for each in group["versions"])]
        limit = asyncio.Semaphore(8)

        async def discover(version: str) -> None:
            async with limit:
                with contextlib.suppress(KubefortError):  # an aggregated API may be down
                    await self._discover(version)

        await asyncio.gather(*map(discover, versions))
        return [*versions, *(f"{version}/{kind}" for version, kind in self._kinds)]

    async def metrics(self) -> str:
        """Return the server's metrics in the Prometheus text format (several megabytes)."""
        return await self._send(_text, "GET", "/metrics")

    async def pod_log(self, namespace: str, name: str, container: str) -> str:
        """Return the end of the log of a container's latest run: at most 200 lines and 64 KiB."""
        query = urlencode({"container": container, "tailLines": 200, "limitBytes": 65536})
        return await self._send(_text, "GET", f"{object_path('v1', KNOWN[('v1', 'Pod')], namespace, name)}/log?{query}")

    async def ping_kubelet(self, node: str) -> None:
        """Send a request through the server to a node's kubelet. Raises ApiError only if the kubelet denies access."""
        path = f"{object_path('v1', KNOWN[('v1', 'Node')], '', node)}/proxy/healthz/ping"
        try:
            await self._send(_text, "GET", path, max_bytes=65536)
        except ApiError as error:
            if error.code in (401, 403):  # any other refusal, as for a Node that is gone, says nothing about the way
                raise

    async def get(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Object | None:
        """Return an object, or None if it does not exist."""
        path = object_path(api_version, await self._kind(api_version, kind), namespace, name)
        try:
            return await self.request("GET", path)
        except ApiError as error:
            if error.code == 404:
                return None
            raise

    async def metadata(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Object | None:
        """Return only the metadata of an object, or None if it or its kind does not exist."""
        try:
            path = await self._served_path(api_version, kind, namespace, name)
            return dict((await self._send(_document, "GET", path, accept=_METADATA.format("")))["metadata"])
        except NotServed:
            return None
        except ApiError as error:
            if error.code == 404:
                return None
            raise

    async def list_metadata(self, kind: str, namespace: str, labels: str) -> builtins.list[Object]:
        """Return only the metadata of the few objects of a core kind that match a label selector."""
        path = f"{object_path('v1', await self._kind('v1', kind), namespace)}?{urlencode({'labelSelector': labels})}"
        page = await self._send(_document, "GET", path, accept=_METADATA.format("List"))
        return [each["metadata"] for each in page.get("items") or ()]

    async def table(
        self, kind: str, columns: Sequence[str], namespace: str = "", labels: str = ""
    ) -> builtins.list[tuple[str, ...]]:
        """Return these columns of `kubectl get` for a core kind, from the server's cache. Each row is small."""
        query = {"includeObject": "None", "resourceVersion": "0"} | ({"labelSelector": labels} if labels else {})
        path = f"{object_path('v1', await self._kind('v1', kind), namespace)}?{urlencode(query)}"
        table = await self._send(_document, "GET", path, accept=_TABLE)
        try:
            names = [each["name"] for each in table["columnDefinitions"]]
            positions = [names.index(column) for column in columns]
            return [tuple([str(row["cells"][at]) for at in positions]) for row in table["rows"] or ()]
        except (LookupError, TypeError, ValueError) as error:
            raise Unavailable(f"{self.server} returned no table with the columns {', '.join(columns)}") from error

    async def is_namespaced(self, api_version: str, kind: str) -> bool:
        """Return whether objects of a kind have a namespace. Raises NotServed if the kind does not exist."""
        return (await self._kind(api_version, kind)).namespaced

    async def list(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> list[Object]:
        """List the objects of a kind, by default in all namespaces. `labels` and `fields` are selectors.

        No object is left out, but pods and workloads are `large.reduced`.
        """
        return [each async for page in self.pages(kind, namespace, api_version, labels, fields) for each in page]

    async def pages(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> AsyncIterator[Sequence[Object]]:
        """Yield the objects of `list` in pages of at most 500, so that the caller need not hold them all in memory."""
        path = object_path(api_version, await self._kind(api_version, kind), namespace)
        query = ({"labelSelector": labels} if labels else {}) | ({"fieldSelector": fields} if fields else {})
        async for page in self.chunks(path, query, reduce=kind in large.OUTLINED_KINDS):
            yield page.get("items") or []

    async def chunks(
        self, path: str, query: Mapping[str, str], most: int = _PAGE, *, reduce: bool = False, cached: bool = False
    ) -> AsyncIterator[Object]:
        """Yield the responses to a list request. Each has one object, or at most `most` objects and PAGE_BYTES."""

        def read(server: str, response: http.Response) -> tuple[Object, int]:
            page = _document(server, response)
            if reduce:
                page["items"] = [large.reduced(each) for each in page.get("items") or ()]
            return page, len(response.body)

        limit = most
        position = {"resourceVersion": "0"} if cached else {}
        is_retry = False
        while True:
            target = f"{path}?{urlencode({'limit': limit, **query, **position})}"
            try:
                page, size = await self._send(read, "GET", target, max_bytes=PAGE_BYTES if limit > 1 else None)
            except (http.TooLarge, TimedOut) as error:  # a server may encode a whole page before it sends any of it
                if limit == 1 or (isinstance(error, TimedOut) and is_retry):
                    raise
                limit = max(1, limit // 10)
                is_retry = True
                position.pop("resourceVersion", None)  # the cache ignores the limit
                continue
            yield page
            if not (following := page.get("metadata", {}).get("continue")):
                return
            position = {"continue": following}
            is_retry = False
            if size < PAGE_BYTES / 2:
                limit = min(most, 2 * limit)

    async def apply(self, wanted: Object, manager: str = FIELD_MANAGER) -> Object:
        """Create or update an object of any kind with a forced server-side apply, as the field manager `manager`."""
        query = urlencode({"fieldManager": manager, "force": "true"})
        try:
            return await self.request("PATCH", f"{await self._path_of(wanted)}?{query}", wanted, APPLY)
        except ApiError as error:
            raise _as_transient(error) from error

    async def create_if_missing(self, wanted: Object) -> bool:
        """Create an object. If it already exists, leave it unchanged and return False."""
        path = (await self._path_of(wanted)).rpartition("/")[0]
        try:
            await self.request("POST", f"{path}?{urlencode({'fieldManager': FIELD_MANAGER})}", wanted)
        except ApiError as error:
            if error.reason == "AlreadyExists":
                return False
            raise _as_transient(error) from error
        return True

    async def objection(self, wanted: Object, manager: str | None) -> str:
        """Return why an object is invalid, or "". A dry run applies it as `manager`, or creates it if that is None.

        Other rejections, such as a missing namespace, are ignored: an object that is applied earlier can end them.
        """
        path = await self._path_of(wanted)
        query = {"dryRun": "All", "fieldManager": manager or FIELD_MANAGER}
        try:
            if manager is None:
                await self.request("POST", f"{path.rpartition('/')[0]}?{urlencode(query)}", wanted)
            else:
                await self.request("PATCH", f"{path}?{urlencode(query)}&force=true", wanted, APPLY)
        except ApiError as error:
            return error.message if error.reason == "Invalid" else ""
        except Unexplained:
            raise
        except Unavailable:  # it may be a webhook that is installed later; if not, the next request fails too
            return ""
        return ""

    async def patch(self, kind: str, name: str, patch: Object, namespace: str = "", api_version: str = "v1") -> Object:
        """Apply a JSON merge patch: null removes a field, and a list replaces a list."""
        path = await self._served_path(api_version, kind, namespace, name)
        return await self.request("PATCH", f"{path}?{urlencode({'fieldManager': FIELD_MANAGER})}", patch, MERGE)

    async def delete(
        self, kind: str, name: str, namespace: str = "", api_version: str = "v1", *, force: bool = False
    ) -> bool:
        """Delete an object and return whether it existed. With `force`, do not wait for the kubelet to confirm."""
        path = object_path(api_version, await self._kind(api_version, kind), namespace, name)
        try:
            await self.request("DELETE", f"{path}?gracePeriodSeconds=0" if force else path)
        except ApiError as error:
            if error.code == 404:
                return False
            raise
        return True

    async def delete_exactly(
        self, kind: str, name: str, namespace: str, api_version: str, uid: str, *, force: bool = False
    ) -> None:
        """Delete an object and its dependents, unless it is gone or another object has taken its name."""
        options: Object = {"propagationPolicy": "Background", "preconditions": {"uid": uid}}
        options |= {"gracePeriodSeconds": 0} if force else {}
        try:
            await self.request("DELETE", await self._served_path(api_version, kind, namespace, name), options)
        except ApiError as error:
            if error.code not in (404, 409):
                raise

    async def evict(self, namespace: str, name: str) -> str:
        """Request a pod's eviction. Return "" if it is terminating or gone, otherwise the API's reason for refusing."""
        path = f"{object_path('v1', KNOWN[('v1', 'Pod')], namespace, name)}/eviction"
        metadata = {"name": name, "namespace": namespace}
        wanted = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}).encode()
        refusal = await self._send(_refusal, "POST", path, wanted)
        return refusal.message if refusal and refusal.reason != "NotFound" else ""

    async def dry_run(self, wanted: Object, user: str = "") -> ApiRefusal | None:
        """Return None if `user` (default: this client) could create a Pod or an Eviction. Nothing changes."""
        pod = object_path("v1", KNOWN[("v1", "Pod")], wanted["metadata"]["namespace"], wanted["metadata"]["name"])
        path = f"{pod}/eviction" if wanted["kind"] == "Eviction" else pod.rpartition("/")[0]
        return await self._send(_refusal, "POST", f"{path}?dryRun=All", json.dumps(wanted).encode(), user=user)

    async def node_ready(self, name: str) -> tuple[bool, str]:
        """Return whether the node exists and is Ready and, if not, the reason."""
        node = await self.get("Node", name)
        if node is None:
            return False, f"the node {name} has not registered yet"
        return readiness(node)

    async def patch_node(self, name: str, patch: Object) -> Object:
        """Apply a JSON merge patch to a node; {} changes nothing. Raises Unavailable for a stale resourceVersion."""
        try:
            return await self.patch("Node", name, patch)
        except ApiError as error:
            if error.reason == "Conflict":
                raise Unavailable(f"the node {name} was modified concurrently") from error
            raise

    async def delete_node(self, name: str) -> bool:
        """Delete a node and return whether it existed."""
        return await self.delete("Node", name)

    def _order(self) -> Sequence[int]:
        count = len(self.servers)
        last = self._connections.responded.get(self.servers, 0)
        return [(last + step) % count for step in range(count)]

    async def _path_of(self, wanted: Object) -> str:
        metadata = wanted["metadata"]
        kind = await self._kind(wanted["apiVersion"], wanted["kind"])
        namespace = metadata.get("namespace") or ("default" if kind.namespaced else "")
        return object_path(wanted["apiVersion"], kind, namespace, metadata["name"])

    async def _served_path(self, api_version: str, kind: str, namespace: str, name: str) -> str:
        """Return an object's path, in the group's preferred version if an upgrade has removed `api_version`."""
        try:
            return object_path(api_version, await self._kind(api_version, kind), namespace, name)
        except NotServed:
            groups = {each["name"]: each for each in (await self.request("GET", "/apis"))["groups"]}
            if (group := groups.get(api_version.rpartition("/")[0])) is None:
                raise
        preferred = group["preferredVersion"]["groupVersion"]
        return object_path(preferred, await self._kind(preferred, kind), namespace, name)

    async def _kind(self, api_version: str, kind: str) -> Kind:
        if (api_version, kind) not in self._kinds:
            await self._discover(api_version)
        if (api_version, kind) not in self._kinds:
            raise NotServed(f"the API server does not serve {kind} of {api_version} (yet)")
        return self._kinds[(api_version, kind)]

    async def _discover(self, api_version: str) -> None:
        try:
            resources = (await self.request("GET", group_path(quote(api_version, safe="/")))).get("resources") or []
        except ApiError as error:
            if error.code != 404:
                raise
            resources = []
        for resource in resources:
            if "/" not in resource["name"]:
                self._kinds[(api_version, resource["kind"])] = Kind(resource["name"], bool(resource["namespaced"]))


def lacks_plugin(node: Object | None) -> bool:
    """Return whether a Node is not Ready because its container runtime has no network configuration."""
    conditions = (node or {}).get("status", {}).get("conditions") or ()
    ready: Object = next((condition for condition in conditions if condition.get("type") == "Ready"), {})
    return ready.get("status") == "False" and PLUGIN_NOT_READY in ready.get("message", "")


def readiness(node: Object) -> tuple[bool, str]:
    """Return whether a Node object is Ready and, if not, the reason."""
    name = node["metadata"]["name"]
    conditions = node.get("status", {}).get("conditions") or []
    ready = next((c for c in conditions if c.get("type") == "Ready"), None)
    if ready is None:
        return False, f"the kubelet of {name} has not reported yet"
    if ready.get("status") == "True":
        return True, ""
    why = ready.get("message") or ready.get("reason") or "no reason given"
    return False, f"the node {name} is not Ready: {one_line(why)}"


def _readyz(server: str, response: http.Response) -> None:
    if response.code != 200:
        raise Unavailable(f"{server} is not ready: {_failed_checks(response)}")


def _refusal(server: str, response: http.Response) -> ApiRefusal | None:
    """Return None for a success. A proxy, and an API server that sheds load, answer without a Status: those raise."""
    status = None
    with contextlib.suppress(ValueError):
        status = parse(response.body) if response.code >= 400 else None
    if not isinstance(status, dict) or status.get("kind") != "Status" or status.get("reason") in _NO_VERDICT:
        _document(server, response)
        return None
    details = status.get("details") or {}
    budgets = [each.get("message", "") for each in details.get("causes") or () if each.get("reason") == _BUDGET]
    message = "; ".join(budgets) or status.get("message") or f"HTTP {response.code}"
    return ApiRefusal(response.code, status.get("reason", ""), one_line(abridged(message, 600)), details)


def _text(server: str, response: http.Response) -> str:
    if response.code != 200:
        _document(server, response)
        raise Unavailable(f"{server} returned HTTP {response.code}")
    return response.body.decode(errors="replace")


def _document(server: str, response: http.Response) -> Object:
    try:
        document = parse(response.body) if response.body else {}
    except ValueError:
        document = {"message": response.body[:500].decode(errors="replace").strip()}
        if response.code < 400:
            raise Unavailable(f"{server} returned a response that is not JSON") from None
    if response.code < 400 and isinstance(document, dict):
        return with_printable_status(document, response.body)
    status = document if isinstance(document, dict) else {}
    message = one_line(abridged(str(status.get("message", "")), 4000), 8000)
    reason = printable(str(status.get("reason", "")))
    if (response.code, reason) == (500, ""):
        raise Unexplained(f"{server} returned an error (500): {message or 'no reason given'}")
    if response.code == 500 and reason == "InternalError":
        raise WebhookFailed(f"{server} returned an error (500): {message}")
    if response.code in _BUSY:
        kind = TimedOut if response.code in (429, 504) else Unavailable
        raise kind(f"{server} is unavailable ({response.code}): {message or reason or 'no reason given'}")
    raise ApiError(response.code, reason, message)


def _as_transient(error: ApiError) -> KubefortError:
    """Convert transient errors to Unavailable.

    A new API server creates the system namespaces shortly after it is ready, and a forced apply can only conflict with
    a concurrent write.
    """
    if error.reason == "Conflict":
        return Unavailable(f"the object was modified concurrently: {error.message}")
    if error.code == 404 and "namespaces " in error.message:
        return Unavailable(f"the namespace does not exist yet: {error.message}")
    return error


def _failed_checks(response: http.Response) -> str:
    lines = response.body.decode(errors="replace").splitlines()
    failed = [line[3:].split(" ", 1)[0] for line in lines if line.startswith("[-]")]
    return ", ".join(failed) or f"{response.code} {' '.join(lines)[:200]}"
