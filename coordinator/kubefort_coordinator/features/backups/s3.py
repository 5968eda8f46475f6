"""Access a directory in an S3-compatible bucket. Only this module imports minio, and only on first use."""

from __future__ import annotations

import asyncio
import base64
import configparser
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import unquote_to_bytes, urlsplit

from kubefort.errors import KubefortError, Refused, describe
from kubefort.model.settings.cluster import S3
from kubefort.model.settings.http_proxy import proxy_for
from kubefort.system import tls

if TYPE_CHECKING:
    from minio import Minio

T = TypeVar("T")

CONNECT_S = 10.0
READ_S = 60.0


@dataclass(frozen=True)
class Stored:
    """An S3 object: its name within the directory, its size in bytes, and its upload time in seconds since 1970."""

    name: str
    size: int
    time: float


@dataclass(frozen=True)
class Bucket:
    """A `directory` under the prefix. Methods raise KubefortError.

    `credentials` is a file like ~/.aws/credentials. With None, the keys are the user's own, as for the AWS CLI.
    `environment` has the proxy variables.
    """

    settings: S3
    directory: str
    credentials: Path | None
    environment: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)

    def __str__(self) -> str:
        return f"s3://{self.settings.bucket}/{self._key('')}"

    async def contents(self, below: str | None = None) -> list[Stored]:
        """List the objects, oldest first. With `below`, list all whose names start with it, also in subdirectories."""
        prefix = self._key(below or "")
        deep = below is not None
        found = await self._call(lambda client: list(client.list_objects(self.settings.bucket, prefix, recursive=deep)))
        stored = (
            Stored(each.object_name.removeprefix(self._key("")), each.size or 0, each.last_modified.timestamp())
            for each in found
            if each.object_name and each.last_modified
        )
        return sorted(stored, key=lambda each: each.time)

    async def put(self, file: Path) -> None:
        """Upload a file atomically, under its own name."""
        await self._call(lambda client: client.fput_object(self.settings.bucket, self._key(file.name), str(file)))

    async def get(self, name: str, file: Path) -> None:
        await self._call(lambda client: client.fget_object(self.settings.bucket, self._key(name), str(file)))

    async def read(self, stored: Stored, size: int) -> bytes:
        """Return at most the first `size` bytes of an object."""

        def read(client: Minio) -> bytes:
            with client.get_object(self.settings.bucket, self._key(stored.name), length=size) as response:
                return response.read(size)

        return await self._call(read) if stored.size and size else b""  # the store refuses an empty range

    async def remove(self, name: str) -> None:
        await self._call(lambda client: client.remove_object(self.settings.bucket, self._key(name)))

    def _key(self, name: str) -> str:
        return f"{self.settings.prefix.strip('/')}/{self.directory}/{name}".lstrip("/")

    def _keys(self) -> tuple[str, str]:
        """Return the access key and the secret key. Errors never quote the file, because it contains secrets."""
        access = os.environ.get("AWS_ACCESS_KEY_ID")
        secret = os.environ.get("AWS_SECRET_ACCESS_KEY")
        if self.credentials is None and access and secret:
            return access, secret
        file = configparser.ConfigParser(interpolation=None)
        path = self.credentials or Path.home() / ".aws/credentials"
        try:
            file.read(path)
            return file.get("default", "aws_access_key_id"), file.get("default", "aws_secret_access_key")
        except (configparser.Error, UnicodeError):
            raise KubefortError(
                f"{path} is missing, or has no keys for {self}",
                "create it with mode 0600 and three lines: [default], aws_access_key_id=..., aws_secret_access_key=...",
            ) from None

    async def _call(self, work: Callable[[Minio], T]) -> T:
        return await asyncio.to_thread(self._blocking, work)

    def _proxy(self) -> dict[str, Any]:
        """Return the arguments of urllib3's ProxyManager, or nothing. Its URL has no login, because errors quote it."""
        try:
            parts = urlsplit(proxy_for(self.settings.endpoint, self.environment) or "")
            if not parts.scheme:
                return {}
            if parts.scheme not in ("http", "https") or parts.port == 0:
                raise ValueError(parts.scheme)
        except ValueError:
            raise Refused(
                f"cannot reach {self.settings.endpoint}: expected valid URLs, and an http or https proxy",
                "use such a proxy, or add the store to proxy.noProxy in cluster.yaml or to no_proxy",
            ) from None
        login, _, server = parts.netloc.rpartition("@")
        basic = base64.b64encode(unquote_to_bytes(login)).decode()
        return {
            "proxy_url": f"{parts.scheme}://{server}",
            "proxy_headers": {"Proxy-Authorization": f"Basic {basic}"} if login else {},
            "proxy_ssl_context": tls.client_context(),
        }

    def _blocking(self, work: Callable[[Minio], T]) -> T:
        import urllib3
        from minio import Minio
        from minio.error import MinioException, S3Error

        url, (access, secret) = urlsplit(self.settings.endpoint), self._keys()
        secure = url.scheme == "https"
        region = self.settings.region or None

        proxy = self._proxy()
        manager: Any = urllib3.ProxyManager if proxy else urllib3.PoolManager

        class Pool(manager):  # type: ignore[misc]
            def urlopen(self, method: str, url: str, redirect: bool = True, **kw: Any) -> Any:
                if secure and urlsplit(url).scheme != "https":
                    raise Refused(
                        f"the S3 store redirects to {urlsplit(url).hostname} without TLS; expected an https URL",
                        "fix the redirect on that server, or change etcdSnapshots.s3.endpoint in cluster.yaml",
                    )
                # Only reads follow redirects. A redirected write loses its signature, and a 303 turns it into a GET
                # whose 200 would count as a stored snapshot.
                return super().urlopen(method, url, redirect and method in ("GET", "HEAD"), **kw)

        retries = urllib3.Retry(total=2, backoff_factor=0.2, status_forcelist=(500, 502, 503, 504))
        timeout = urllib3.Timeout(connect=CONNECT_S, read=READ_S)
        # A custom pool trusts the host's CAs, including corporate ones. minio's default trusts only public CAs.
        with Pool(timeout=timeout, retries=retries, ssl_context=tls.client_context(), **proxy) as pool:
            try:
                return work(Minio(url.netloc, access, secret, secure=secure, region=region, http_client=pool))
            except (MinioException, urllib3.exceptions.HTTPError, OSError, ValueError, SyntaxError) as error:
                why = f"{error.code}: {error.message}" if isinstance(error, S3Error) else describe(error)[:300]
                through = f" through the proxy {proxy['proxy_url']}" if proxy else ""
                raise KubefortError(
                    f"{self} at {self.settings.endpoint}{through}: {why}",
                    f"check etcdSnapshots.s3 in cluster.yaml, and {self.credentials}"
                    if self.credentials
                    else "check --s3-endpoint, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                ) from error
