"""A small client for the Kubernetes API. It shares nothing with the coordinator's."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from typing import Any

import httpx

Object = dict[str, Any]

URL = "https://127.0.0.1:6443"
MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"


class ApiError(Exception):
    """The API server has refused a request."""

    def __init__(self, response: httpx.Response) -> None:
        super().__init__(f"{response.request.method} {response.request.url}: {response.text}")
        self.code = response.status_code


def path_of(api_version: str, kind: str, namespace: str = "", name: str = "") -> str:
    parts = ["/api" if api_version == "v1" else "/apis", api_version]
    if namespace:
        parts += ["namespaces", namespace]
    if kind.endswith("y"):
        parts.append(kind.lower().removesuffix("y") + "ies")
    else:
        parts.append(kind.lower() + "s")
    if name:
        parts.append(name)
    return "/".join(parts)


class Api:
    """The API server, as one user. Every method raises ApiError if its request is refused."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._client = httpx.AsyncClient(base_url=URL, verify=tls, timeout=60.0, trust_env=False)

    async def request(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> Any:
        content = None if body is None else json.dumps(body)
        response = await self._client.request(method, path, content=content, headers={"Content-Type": content_type})
        if response.is_error:
            raise ApiError(response)
        return response.json()

    async def create(self, manifest: Object) -> Object:
        """Create an object, and return it. If it exists already, return {}."""
        path = path_of(manifest["apiVersion"], manifest["kind"], manifest["metadata"].get("namespace", ""))
        try:
            return dict(await self.request("POST", path, manifest))
        except ApiError as error:
            if error.code != 409:
                raise
            return {}

    async def is_ready(self) -> bool:
        try:
            response = await self._client.get("/readyz")
        except httpx.TransportError:
            return False
        return response.is_success

    async def watch(self, path: str) -> AsyncIterator[tuple[Object, bool]]:
        """Yield each object of a collection, and then each change, with whether the object is gone. Never ends."""
        listed = await self.request("GET", path)
        for item in listed["items"]:
            yield item, False
        version = listed["metadata"]["resourceVersion"]
        while True:
            query = {"watch": "true", "resourceVersion": version}
            async with self._client.stream("GET", path, params=query, timeout=None) as response:
                async for line in response.aiter_lines():
                    event = json.loads(line)
                    assert event.get("type") in ("ADDED", "MODIFIED", "DELETED"), f"the watch of {path} broke: {line}"
                    version = event["object"]["metadata"]["resourceVersion"]
                    yield event["object"], event["type"] == "DELETED"
            await asyncio.sleep(0.1)
