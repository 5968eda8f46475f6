"""A small Kubernetes API client: JSON over mutual TLS, server-side apply, and node helpers.

ApiError      a server rejected the request (a KubefortError)
Unavailable   no server responded, or all are temporarily failing; the caller can retry
"""

import asyncio
import builtins
import contextlib
import copy
import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, urlencode

from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.document import Object
from kubefort.model.text import abridged, one_line, printable

from kubefort_coordinator.core.clients.kubernetes import http, large
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, Kind, group_path, object_path
from kubefort_coordinator.core.clients.kubernetes.statuses import parse, with_printable_status

FIELD_MANAGER = "kubefort"
APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
_JSON = "application/json"
_AS_METADATA = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"
_AS_METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json"
_AS_TABLE = "application/json;as=Table;g=meta.k8s.io;v=v1"
_DISCOVERIES_AT_ONCE = 8
_SMALL_RESPONSE_BYTES = 64 * 1024
_PAGE_SIZE = 500
PAGE_BYTES = 8 * 1024 * 1024
_BUSY_CODES = {429, 500, 502, 503, 504}
_NO_VERDICT_REASONS = ("ServerTimeout", "ServiceUnavailable", "Timeout", "Unauthorized")
"""A Status with one of these reasons does not say whether admission would accept the request."""
_BUDGET_CAUSE = "DisruptionBudget"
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


class NodeReadiness(NamedTuple):
    """Whether a Node is Ready. `reason` says why not, and is empty if it is."""

    is_ready: bool
    reason: str


class KubernetesClient:
    """A client for the first of `servers` ("https://host:6443") that responds.

    Every method raises Unavailable if no server gives a valid response, and ApiError if one rejects the request.
    `timeout` is in seconds per request and server. The certificates and the key are PEM. Clients that share
    `connections` start with the server that last responded to any of them, so that a dead one delays only one request.
    `before` is awaited before each request other than a GET.

    As in the API itself, an empty `namespace` means none or all namespaces, and an empty selector matches everything.
    """

    def __init__(
        self,
        servers: Sequence[str],
        ca_pem: bytes,
        certificate_pem: bytes,
        key_pem: bytes,
        timeout: float = 10.0,
        *,
        connections: http.Connections | None = None,
        before: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.servers = tuple(server.rstrip("/") for server in servers)
        self.timeout = timeout
        self._context = http.client_context(ca_pem, certificate_pem, key_pem)
        self._connections = connections or http.Connections()
        self._before = before
        self._kinds = dict(KNOWN)
        self._is_dry_run = False

    def dry_running(self) -> KubernetesClient:
        """Return a client whose writes pass admission and validation, but change nothing (dryRun=All)."""
        client = copy.copy(self)
        client._is_dry_run = True
        client.timeout = max(self.timeout, _DRY_RUN_TIMEOUT_S)
        return client

    @property
    def server(self) -> str:
        """The server that responded last."""
        return self.servers[self._server_order()[0]]

    async def request(self, method: str, path: str, body: object = None, content_type: str = _JSON) -> Object:
        """Send a request to each server until one responds, and return the JSON response. `body` is encoded as JSON.

        If a response is lost, the request is sent again, so every request must be idempotent.
        """
        if self._is_dry_run and method == "DELETE" and isinstance(body, dict):
            body = {**body, "dryRun": ["All"]}  # with options in the body, the server ignores the query
        encoded = b"" if body is None else json.dumps(body).encode()
        return await self._send(_read_document, method, path, encoded, content_type=content_type)

    async def _send[T](
        self,
        read: Callable[[str, http.Response], T],
        method: str,
        path: str,
        body: bytes = b"",
        *,
        content_type: str = _JSON,
        accept: str = _JSON,
        user: str | None = None,
        max_bytes: int | None = None,
    ) -> T:
        """Send a request to each server in turn, and return `read(server, response)` for the first usable response.

        If the request or `read` raises Unavailable, try the next server. See `http.request` for the options.
        """
        is_write = method != "GET"
        if is_write and self._before:
            await self._before()
        if is_write and self._is_dry_run:
            separator = "&" if "?" in path else "?"
            path += f"{separator}dryRun=All"

        failure = Unavailable("no API server is known")
        for index in self._server_order():
            server = self.servers[index]
            try:
                response = await http.request(
                    self._context,
                    server,
                    method,
                    path,
                    body,
                    content_type=content_type,
                    timeout=self.timeout,
                    accept=accept,
                    connections=self._connections,
                    user=user,
                    max_bytes=max_bytes,
                )
                result = await large.decoded(response.body, partial(read, server, response))
            except http.TooLarge:
                raise  # every server would send the same
            except Unavailable as error:
                if self._is_dry_run and isinstance(error, WebhookFailed):
                    raise  # each server would wait for the webhook again, and a plan has little time
                # Callers handle these three specially, so the failure of a later server must not hide them.
                keeps_earlier_failure = isinstance(failure, (Unexplained, TimedOut, WebhookFailed))
                if not keeps_earlier_failure:
                    failure = error
                continue
            # Remember the server that responded, to try it first next time.
            self._connections.note_response(self.servers, index)
            return result
        raise failure

    def lines(self, server: str, path: str) -> AsyncGenerator[bytes]:
        """Yield the lines of one server's response to a watch request, for as long as the server sends them."""
        return http.lines(self._context, server, path, self.timeout)

    async def ready(self) -> tuple[bool, str]:
        """Return (True, "") if /readyz succeeds on any server, and otherwise (False, the reason). Never raises."""
        try:
            await self._send(_require_ready, "GET", "/readyz?verbose=1")
        except Unavailable as error:
            return False, error.message
        return True, ""

    async def version(self) -> str:
        """Return the server version, such as "v1.36.2"."""
        return str((await self.request("GET", "/version"))["gitVersion"])

    async def api_versions(self) -> builtins.list[str]:
        """Return each served API as "GROUP/VERSION" and "GROUP/VERSION/KIND", like Helm's Capabilities.APIVersions."""
        versions = ["v1"]
        for group in (await self.request("GET", "/apis"))["groups"]:
            versions.extend(version["groupVersion"] for version in group["versions"])
        limit = asyncio.Semaphore(_DISCOVERIES_AT_ONCE)

        async def discover(version: str) -> None:
            async with limit:
                with contextlib.suppress(KubefortError):  # an aggregated API may be down
                    await self._discover(version)

        await asyncio.gather(*(discover(version) for version in versions))
        kinds = [f"{version}/{kind}" for version, kind in self._kinds]
        return versions + kinds

    async def metrics(self) -> str:
        """Return the server's metrics in the Prometheus text format (several megabytes)."""
        return await self._send(_read_text, "GET", "/metrics")

    async def pod_log(self, namespace: str, name: str, container: str) -> str:
        """Return the end of the log of a container's latest run: at most 200 lines and 64 KiB."""
        query = urlencode({"container": container, "tailLines": 200, "limitBytes": _SMALL_RESPONSE_BYTES})
        return await self._send(_read_text, "GET", f"{_pod_path(namespace, name)}/log?{query}")

    async def ping_kubelet(self, node: str) -> None:
        """Send a request through the server to a node's kubelet. Raises ApiError only if the kubelet denies access."""
        node_path = object_path("v1", KNOWN["v1", "Node"], name=node)
        try:
            await self._send(_read_text, "GET", f"{node_path}/proxy/healthz/ping", max_bytes=_SMALL_RESPONSE_BYTES)
        except ApiError as error:
            # Any other refusal, as for a Node that is gone, does not say whether the server can reach the kubelet.
            if error.code in (401, 403):
                raise

    async def get(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Object | None:
        """Return an object, or None if it does not exist."""
        path = object_path(api_version, await self._resolve_kind(api_version, kind), namespace, name)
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
            document = await self._send(_read_document, "GET", path, accept=_AS_METADATA)
            return dict(document["metadata"])
        except NotServed:
            return None
        except ApiError as error:
            if error.code == 404:
                return None
            raise

    async def list_metadata(self, kind: str, namespace: str, labels: str) -> builtins.list[Object]:
        """Return only the metadata of the few objects of a core kind that match a label selector."""
        path = object_path("v1", await self._resolve_kind("v1", kind), namespace)
        query = urlencode({"labelSelector": labels})
        page = await self._send(_read_document, "GET", f"{path}?{query}", accept=_AS_METADATA_LIST)
        return [item["metadata"] for item in page.get("items") or ()]

    async def table(
        self, kind: str, columns: Sequence[str], namespace: str = "", labels: str = ""
    ) -> builtins.list[tuple[str, ...]]:
        """Return these columns of `kubectl get` for a core kind, from the server's cache. Each row is small."""
        query = {"includeObject": "None", "resourceVersion": "0"}
        if labels:
            query["labelSelector"] = labels
        path = object_path("v1", await self._resolve_kind("v1", kind), namespace)
        table = await self._send(_read_document, "GET", f"{path}?{urlencode(query)}", accept=_AS_TABLE)
        try:
            return _select_columns(table, columns)
        except (LookupError, TypeError, ValueError) as error:
            raise Unavailable(f"{self.server} returned no table with the columns {', '.join(columns)}") from error

    async def is_namespaced(self, api_version: str, kind: str) -> bool:
        """Return whether objects of a kind have a namespace. Raises NotServed if the kind does not exist."""
        return (await self._resolve_kind(api_version, kind)).namespaced

    async def list(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> list[Object]:
        """List the objects of a kind, by default in all namespaces. `labels` and `fields` are selectors.

        No object is left out, but pods and workloads are `large.reduced`.
        """
        objects: list[Object] = []
        async for page in self.pages(kind, namespace, api_version, labels, fields):
            objects.extend(page)
        return objects

    async def pages(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> AsyncIterator[Sequence[Object]]:
        """Yield the objects of `list` in pages of at most 500, so that the caller need not hold them all in memory."""
        path = object_path(api_version, await self._resolve_kind(api_version, kind), namespace)
        query: dict[str, str] = {}
        if labels:
            query["labelSelector"] = labels
        if fields:
            query["fieldSelector"] = fields
        async for page in self.chunks(path, query, reduce=kind in large.OUTLINED_KINDS):
            yield page.get("items") or []

    async def chunks(
        self,
        path: str,
        query: Mapping[str, str],
        page_size: int = _PAGE_SIZE,
        *,
        reduce: bool = False,
        cached: bool = False,
    ) -> AsyncIterator[Object]:
        """Yield the pages of a list request. Each has one object, or at most `page_size` objects and PAGE_BYTES.

        A page that is too large or too slow is requested again with a tenth of the objects. After each small page, the
        number doubles again. With `reduce`, the objects are `large.reduced`. With `cached`, the server may answer from
        its cache instead of from etcd.
        """
        read_page = partial(_read_page, reduce=reduce)
        limit = page_size
        # Resource version "0" means that any version will do, so the server may use its cache.
        position = {"resourceVersion": "0"} if cached else {}
        is_retry = False
        while True:
            target = f"{path}?{urlencode({'limit': limit, **query, **position})}"
            max_bytes = PAGE_BYTES if limit > 1 else None
            try:
                page, page_bytes = await self._send(read_page, "GET", target, max_bytes=max_bytes)
            except (http.TooLarge, TimedOut) as error:
                # A server may encode a whole page before it sends any of it, so a large page can also time out.
                smaller_page_timed_out = is_retry and isinstance(error, TimedOut)
                if limit == 1 or smaller_page_timed_out:
                    raise
                limit = max(1, limit // 10)
                is_retry = True
                position.pop("resourceVersion", None)  # the cache ignores the limit
                continue
            yield page

            continue_token = page.get("metadata", {}).get("continue")
            if not continue_token:
                return
            position = {"continue": continue_token}
            is_retry = False
            if page_bytes < PAGE_BYTES / 2:
                limit = min(page_size, 2 * limit)

    async def apply(self, wanted: Object, manager: str = FIELD_MANAGER) -> Object:
        """Create or update an object of any kind with a forced server-side apply, as the field manager `manager`."""
        query = urlencode({"fieldManager": manager, "force": "true"})
        try:
            return await self.request("PATCH", f"{await self._path_of(wanted)}?{query}", wanted, APPLY)
        except ApiError as error:
            raise _as_transient(error) from error

    async def create_if_missing(self, wanted: Object) -> bool:
        """Create an object. If it already exists, leave it unchanged and return False."""
        path = _collection_of(await self._path_of(wanted))
        try:
            await self.request("POST", f"{path}?{urlencode({'fieldManager': FIELD_MANAGER})}", wanted)
        except ApiError as error:
            if error.reason == "AlreadyExists":
                return False
            raise _as_transient(error) from error
        return True

    async def objection(self, wanted: Object, manager: str | None) -> str | None:
        """Return why the server considers an object invalid, or None if it does not. Nothing changes.

        A dry run applies the object as the field manager `manager`, or creates it if that is None. Other rejections,
        such as a missing namespace, are ignored: an object that is applied earlier can end them.
        """
        path = await self._path_of(wanted)
        query = urlencode({"dryRun": "All", "fieldManager": manager or FIELD_MANAGER})
        try:
            if manager is None:
                await self.request("POST", f"{_collection_of(path)}?{query}", wanted)
            else:
                await self.request("PATCH", f"{path}?{query}&force=true", wanted, APPLY)
        except ApiError as error:
            return error.message if error.reason == "Invalid" else None
        except Unexplained:
            raise  # the object itself may be the cause
        except Unavailable:
            # The cause may be a webhook that is installed later. If not, the next request fails too.
            return None
        return None

    async def patch(self, kind: str, name: str, patch: Object, namespace: str = "", api_version: str = "v1") -> Object:
        """Apply a JSON merge patch: null removes a field, and a list replaces a list."""
        path = await self._served_path(api_version, kind, namespace, name)
        return await self.request("PATCH", f"{path}?{urlencode({'fieldManager': FIELD_MANAGER})}", patch, MERGE)

    async def delete(
        self, kind: str, name: str, namespace: str = "", api_version: str = "v1", *, force: bool = False
    ) -> bool:
        """Delete an object and return whether it existed. With `force`, do not wait for the kubelet to confirm."""
        path = object_path(api_version, await self._resolve_kind(api_version, kind), namespace, name)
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
        if force:
            options["gracePeriodSeconds"] = 0
        try:
            await self.request("DELETE", await self._served_path(api_version, kind, namespace, name), options)
        except ApiError as error:
            is_gone_or_replaced = error.code in (404, 409)  # 409: the object with this name has another UID
            if not is_gone_or_replaced:
                raise

    async def evict(self, namespace: str, name: str) -> str | None:
        """Request a pod's eviction. Return why the API refuses, or None if the pod is now terminating or gone."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": namespace}}
        path = f"{_pod_path(namespace, name)}/eviction"
        refusal = await self._send(_read_refusal, "POST", path, json.dumps(eviction).encode())
        if refusal is None or refusal.reason == "NotFound":
            return None
        return refusal.message

    async def dry_run(self, wanted: Object, user: str | None = None) -> ApiRefusal | None:
        """Return why `user` (default: this client) cannot create a Pod or an Eviction, or None. Nothing changes."""
        pod_path = _pod_path(wanted["metadata"]["namespace"], wanted["metadata"]["name"])
        path = f"{pod_path}/eviction" if wanted["kind"] == "Eviction" else _collection_of(pod_path)
        return await self._send(_read_refusal, "POST", f"{path}?dryRun=All", json.dumps(wanted).encode(), user=user)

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

    def _server_order(self) -> Sequence[int]:
        """Return the indexes of all servers, beginning with the one that responded last."""
        count = len(self.servers)
        start = self._connections.responded.get(self.servers, 0)
        return [(start + offset) % count for offset in range(count)]

    async def _path_of(self, wanted: Object) -> str:
        metadata = wanted["metadata"]
        kind = await self._resolve_kind(wanted["apiVersion"], wanted["kind"])
        namespace = metadata.get("namespace") or "default"  # the path of a cluster-scoped kind omits it
        return object_path(wanted["apiVersion"], kind, namespace, metadata["name"])

    async def _served_path(self, api_version: str, kind: str, namespace: str, name: str) -> str:
        """Return an object's path, in the group's preferred version if an upgrade has removed `api_version`."""
        try:
            return object_path(api_version, await self._resolve_kind(api_version, kind), namespace, name)
        except NotServed:
            group_name = api_version.rpartition("/")[0]
            discovery = await self.request("GET", "/apis")
            groups = {group["name"]: group for group in discovery["groups"]}
            if group_name not in groups:
                raise
        preferred = groups[group_name]["preferredVersion"]["groupVersion"]
        return object_path(preferred, await self._resolve_kind(preferred, kind), namespace, name)

    async def _resolve_kind(self, api_version: str, kind: str) -> Kind:
        if (api_version, kind) not in self._kinds:
            await self._discover(api_version)
        if (api_version, kind) not in self._kinds:
            raise NotServed(f"the API server does not serve {kind} of {api_version} (yet)")
        return self._kinds[(api_version, kind)]

    async def _discover(self, api_version: str) -> None:
        """Ask the server which kinds it serves in an API version, and remember them."""
        try:
            discovery = await self.request("GET", group_path(quote(api_version, safe="/")))
        except ApiError as error:
            if error.code == 404:
                return
            raise
        for resource in discovery.get("resources") or ():
            is_subresource = "/" in resource["name"]
            if not is_subresource:
                self._kinds[api_version, resource["kind"]] = Kind(resource["name"], bool(resource["namespaced"]))


def lacks_plugin(node: Object | None) -> bool:
    """Return whether a Node is not Ready because its container runtime has no network configuration."""
    condition = _ready_condition(node) if node else None
    if condition is None:
        return False
    return condition.get("status") == "False" and PLUGIN_NOT_READY in condition.get("message", "")


def readiness(node: Object) -> NodeReadiness:
    """Return whether a Node object is Ready and, if not, the reason."""
    name = node["metadata"]["name"]
    condition = _ready_condition(node)
    if condition is None:
        return NodeReadiness(is_ready=False, reason=f"the kubelet of {name} has not reported yet")
    if condition.get("status") == "True":
        return NodeReadiness(is_ready=True, reason="")
    cause = condition.get("message") or condition.get("reason") or "no reason given"
    return NodeReadiness(is_ready=False, reason=f"the node {name} is not Ready: {one_line(cause)}")


def _ready_condition(node: Object) -> Object | None:
    conditions: list[Object] = node.get("status", {}).get("conditions") or []
    for condition in conditions:
        if condition.get("type") == "Ready":
            return condition
    return None


def _pod_path(namespace: str, name: str) -> str:
    return object_path("v1", KNOWN["v1", "Pod"], namespace, name)


def _collection_of(path: str) -> str:
    """Return the path of the collection that holds the object at `path`."""
    return path.rpartition("/")[0]


def _select_columns(table: Object, columns: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the rows of a Table object, each with only the cells of the named columns."""
    column_names = [definition["name"] for definition in table["columnDefinitions"]]
    positions = [column_names.index(column) for column in columns]
    rows = []
    for row in table["rows"] or ():
        cells = [str(row["cells"][position]) for position in positions]
        rows.append(tuple(cells))
    return rows


def _require_ready(server: str, response: http.Response) -> None:
    if response.code != 200:
        raise Unavailable(f"{server} is not ready: {_failed_checks(response)}")


def _read_refusal(server: str, response: http.Response) -> ApiRefusal | None:
    """Return why the API server rejected a request, or None if it succeeded.

    An error that is no verdict on the request, such as one from a proxy or from a server that sheds load, is raised.
    """
    status = _error_status(response)
    if status is None or status.get("reason") in _NO_VERDICT_REASONS:
        _read_document(server, response)  # raises unless the request succeeded
        return None
    details = status.get("details") or {}
    causes = details.get("causes") or ()
    budget_messages = [cause.get("message", "") for cause in causes if cause.get("reason") == _BUDGET_CAUSE]
    message = "; ".join(budget_messages) or status.get("message") or f"HTTP {response.code}"
    return ApiRefusal(response.code, status.get("reason", ""), one_line(abridged(message, 600)), details)


def _error_status(response: http.Response) -> Object | None:
    """Return the Status object of an error response. Return None for a success, or for any other body."""
    if response.code < 400:
        return None
    try:
        document = parse(response.body)
    except ValueError:
        return None
    if isinstance(document, dict) and document.get("kind") == "Status":
        return document
    return None


def _read_text(server: str, response: http.Response) -> str:
    if response.code != 200:
        _read_document(server, response)  # raises the specific error, if the response is one
        raise Unavailable(f"{server} returned HTTP {response.code}")
    return response.body.decode(errors="replace")


def _read_page(server: str, response: http.Response, *, reduce: bool) -> tuple[Object, int]:
    """Return a page of a list, and the size of its response in bytes."""
    page = _read_document(server, response)
    if reduce:
        page["items"] = [large.reduced(item) for item in page.get("items") or ()]
    return page, len(response.body)


def _read_document(server: str, response: http.Response) -> Object:
    """Return the JSON object of a successful response. Raise ApiError or Unavailable for any other response."""
    is_success = response.code < 400
    try:
        document = parse(response.body) if response.body else {}
    except ValueError:
        if is_success:
            raise Unavailable(f"{server} returned a response that is not JSON") from None
        document = {"message": response.body[:500].decode(errors="replace").strip()}
    if not isinstance(document, dict):
        raise _error_for(server, response.code, status={})
    if not is_success:
        raise _error_for(server, response.code, status=document)
    return with_printable_status(document, response.body)


def _error_for(server: str, code: int, status: Object) -> KubefortError:
    """Return the exception for an HTTP status code and the Status object that came with it."""
    message = one_line(abridged(str(status.get("message", "")), 4000), 8000)
    reason = printable(str(status.get("reason", "")))
    if code == 500 and not reason:
        return Unexplained(f"{server} returned an error (500): {message or 'no reason given'}")
    if code == 500 and reason == "InternalError":
        return WebhookFailed(f"{server} returned an error (500): {message}")
    if code in _BUSY_CODES:
        is_overloaded = code in (429, 504)  # Too Many Requests, Gateway Timeout
        error_type = TimedOut if is_overloaded else Unavailable
        return error_type(f"{server} is unavailable ({code}): {message or reason or 'no reason given'}")
    return ApiError(code, reason, message)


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
    """Return the names of the failed checks in a /readyz response, or its code and text if it lists none."""
    lines = response.body.decode(errors="replace").splitlines()
    # The line of a failed check looks like "[-]etcd failed: reason withheld".
    names = [line.removeprefix("[-]").partition(" ")[0] for line in lines if line.startswith("[-]")]
    return ", ".join(names) or f"{response.code} {' '.join(lines)[:200]}"
