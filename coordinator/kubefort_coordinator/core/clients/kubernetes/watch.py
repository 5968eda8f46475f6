"""Keep a small copy of a collection up to date by listing it once and then watching it."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from urllib.parse import urlencode

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.document import Object
from kubefort.system import log
from kubefort.system.retry import backoff, within

from kubefort_coordinator.core.clients.kubernetes import large
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.statuses import parse

LOG = log.get("watch")
PAGE = 100
WATCH_S = 60
"""Each watch ends after this time and the next goes to another server, because a server can be up but cut off."""


def key_of(resource: Object) -> str:
    """Return namespace/name, or the name of an object that has no namespace."""
    metadata = resource["metadata"]
    return f"{metadata['namespace']}/{metadata['name']}" if metadata.get("namespace") else str(metadata["name"])


class Mirror[T]:
    """The summaries of a collection's objects, by `key_of`. They stay as they are while the API is unreachable.

    Args:
        path: The collection's path.
        summarize: Returns what to keep of an object, or None to keep nothing.
        changed: Called after a list or an error, and whenever a summary has changed.
        labels: A label selector.

    Attributes:
        items: None until the first list is complete.
        error: Why the copy may be outdated, or None if it is current.
    """

    def __init__(
        self,
        path: str,
        summarize: Callable[[Object], T | None],
        changed: Callable[[], None],
        labels: str = "",
    ) -> None:
        self.items: dict[str, T] | None = None
        self.error: str | None = None
        self._path = path
        self._summarize = summarize
        self._changed = changed
        self._query = {"labelSelector": labels} if labels else {}
        self._resource_version: str | None = None  # where the next watch starts; None if a new list is needed
        self._watch_count = 0

    async def run(self, connect: Callable[[], KubernetesClient]) -> None:
        """List and watch until cancelled. `connect` is called for each request, because servers and CAs change."""
        pauses = backoff(0.5, 5.0)
        while True:
            try:
                if not self._resource_version:
                    await self._list(connect())
                await self._watch(connect())
                pauses = backoff(0.5, 5.0)
            except KubefortError as error:
                if not self.error:
                    LOG.info("cannot watch", path=self._path, error=error.message)
                self._resource_version = None
                self.error = error.message
                self._changed()
            await asyncio.sleep(next(pauses))

    async def _list(self, api: KubernetesClient) -> None:
        """Replace all summaries with those from a new list of the collection."""
        items: dict[str, T] = {}
        resource_version = None
        async for page in api.chunks(self._path, self._query, PAGE):
            for resource in page.get("items") or ():
                summary = self._summarize(resource)
                if summary is not None:
                    items[key_of(resource)] = summary
            resource_version = (page.get("metadata") or {}).get("resourceVersion")
            if not resource_version:  # an empty response must not pass for an empty collection
                raise Unavailable(f"the list of {self._path} has no resource version")
        self.items = items
        self._resource_version = resource_version
        self.error = None
        self._changed()

    async def _watch(self, api: KubernetesClient) -> None:
        """Follow one watch to its end, on the next server that works. Raises Unavailable if none does."""
        failure = Unavailable("no API server is known")
        for _ in api.servers:
            self._watch_count += 1
            server = api.servers[self._watch_count % len(api.servers)]
            try:
                return await within(WATCH_S + api.timeout, self._follow(api, server))
            except TimeoutError:
                failure = Unavailable(f"the watch of {self._path} did not end in time")
            except Unavailable as error:
                failure = error
        raise failure

    async def _follow(self, api: KubernetesClient, server: str) -> None:
        """Watch the collection on one server, and apply its events until the server ends the watch."""
        query = {
            "watch": "1",
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(WATCH_S),
            **self._query,
            "resourceVersion": self._resource_version,
        }
        async with contextlib.aclosing(api.lines(server, f"{self._path}?{urlencode(query)}")) as lines:
            async for line in lines:
                try:
                    event = await large.decoded(line, partial(parse, line))
                    event_type = event["type"]
                    resource = event["object"]
                except (ValueError, KeyError, TypeError) as error:
                    raise Unavailable(f"{server} sent an invalid watch event") from error
                if event_type == "ERROR":  # usually 410: the resource version is too old
                    self._resource_version = None
                    return
                self._resource_version = resource["metadata"]["resourceVersion"]
                if event_type == "DELETED":
                    self._update(key_of(resource), None)
                elif event_type != "BOOKMARK":
                    self._update(key_of(resource), self._summarize(resource))

    def _update(self, key: str, summary: T | None) -> None:
        """Store the summary of an object, or remove it if `summary` is None."""
        if self.items is None or self.items.get(key) == summary:
            return
        if summary is None:
            del self.items[key]
        else:
            self.items[key] = summary
        self._changed()
