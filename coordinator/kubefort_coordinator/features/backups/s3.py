"""Access a directory in an S3-compatible bucket. Only this module imports minio, and only on first use."""

import asyncio
import base64
import configparser
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

from kubefort.errors import KubefortError, Refused, describe
from kubefort.model.settings.cluster import S3
from kubefort.model.settings.http_proxy import proxy_for
from kubefort.system import tls
lazy import urllib3
lazy from minio import Minio
lazy from minio.error import MinioException, S3Error
lazy from urllib3 import PoolManager

CONNECT_S = 10.0
READ_S = 60.0


@dataclass(frozen=True)
class S3Object:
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
        return f"s3://{self.settings.bucket}/{self._object_key('')}"

    async def contents(self, below: str | None = None) -> list[S3Object]:
        """List the objects, oldest first. With `below`, list all whose names start with it, also in subdirectories."""
        prefix = self._object_key(below or "")
        is_recursive = below is not None
        entries = await self._call(
            lambda client: list(client.list_objects(self.settings.bucket, prefix, recursive=is_recursive))
        )
        objects = []
        for entry in entries:
            if entry.object_name and entry.last_modified:  # a subdirectory has no time
                name = entry.object_name.removeprefix(self._object_key(""))
                objects.append(S3Object(name, size=entry.size or 0, time=entry.last_modified.timestamp()))
        return sorted(objects, key=lambda s3_object: s3_object.time)

    async def put(self, file: Path) -> None:
        """Upload a file atomically, under its own name."""
        await self._call(
            lambda client: client.fput_object(self.settings.bucket, self._object_key(file.name), str(file))
        )

    async def get(self, name: str, file: Path) -> None:
        await self._call(lambda client: client.fget_object(self.settings.bucket, self._object_key(name), str(file)))

    async def read(self, s3_object: S3Object, size: int) -> bytes:
        """Return at most the first `size` bytes of an object."""

        def read(client: Minio) -> bytes:
            with client.get_object(self.settings.bucket, self._object_key(s3_object.name), length=size) as response:
                return response.read(size)

        if s3_object.size == 0 or size == 0:  # the store refuses an empty range
            return b""
        return await self._call(read)

    async def remove(self, name: str) -> None:
        await self._call(lambda client: client.remove_object(self.settings.bucket, self._object_key(name)))

    async def abort_uploads(self, begun_before: float) -> None:
        """Abort the unfinished multipart uploads that began before this time, in seconds since 1970.

        The store keeps their parts, and charges for them, although no listing of objects shows them.
        """
        bucket_name = self.settings.bucket
        prefix = self._object_key("")

        def abort(client: Minio) -> None:
            # minio has no public methods for these requests.
            for upload in client._list_multipart_uploads(bucket_name, prefix=prefix).uploads:
                is_stale = upload.initiated_time is not None and upload.initiated_time.timestamp() < begun_before
                if is_stale and upload.upload_id and upload.object_name.startswith(prefix):
                    client._abort_multipart_upload(bucket_name, upload.object_name, upload.upload_id)

        await self._call(abort)

    def _object_key(self, name: str) -> str:
        return f"{self.settings.prefix.strip('/')}/{self.directory}/{name}".lstrip("/")

    def _read_credentials(self) -> tuple[str, str]:
        """Return the access key and the secret key. Errors never quote the file, because it contains secrets."""
        access_key = os.environ.get("AWS_ACCESS_KEY_ID")
        secret_key = os.environ.get("AWS_SECRET_ACCESS_KEY")
        if self.credentials is None and access_key and secret_key:
            return access_key, secret_key
        parser = configparser.ConfigParser(interpolation=None)
        path = self.credentials or Path.home() / ".aws/credentials"
        try:
            parser.read(path)
            return parser.get("default", "aws_access_key_id"), parser.get("default", "aws_secret_access_key")
        except configparser.Error, UnicodeError:
            raise KubefortError(
                f"{path} is missing, or has no keys for {self}",
                "create it with mode 0600 and three lines: [default], aws_access_key_id=..., aws_secret_access_key=...",
            ) from None

    async def _call[T](self, work: Callable[[Minio], T]) -> T:
        return await asyncio.to_thread(self._run_with_client, work)

    def _proxy_arguments(self) -> dict[str, Any]:
        """Return the arguments for urllib3's ProxyManager, or an empty dict if the store is reached without a proxy.

        The login goes into a header instead of the proxy's URL, because error messages quote that URL.
        """
        try:
            proxy_url = urlsplit(proxy_for(self.settings.endpoint, self.environment) or "")
            if not proxy_url.scheme:
                return {}
            # Reading `port` also raises ValueError if it is not a number, or is out of range.
            if proxy_url.scheme not in ("http", "https") or proxy_url.port == 0:
                raise ValueError(proxy_url.scheme)
        except ValueError:
            raise Refused(
                f"cannot reach {self.settings.endpoint}: expected valid URLs, and an http or https proxy",
                "use such a proxy, or add the store to proxy.noProxy in cluster.yaml or to no_proxy",
            ) from None
        login, _, server = proxy_url.netloc.rpartition("@")
        encoded_login = base64.b64encode(unquote_to_bytes(login)).decode()
        return {
            "proxy_url": f"{proxy_url.scheme}://{server}",
            "proxy_headers": {"Proxy-Authorization": f"Basic {encoded_login}"} if login else {},
            "proxy_ssl_context": tls.client_context(),
        }

    def _run_with_client[T](self, work: Callable[[Minio], T]) -> T:
        """Call `work` with a new client, and translate its failures to KubefortError. Blocks."""
        endpoint = urlsplit(self.settings.endpoint)
        access_key, secret_key = self._read_credentials()
        uses_tls = endpoint.scheme == "https"
        region = self.settings.region or None
        proxy = self._proxy_arguments()
        with _connection_pool(proxy, require_tls=uses_tls) as pool:
            try:
                client = Minio(
                    endpoint.netloc, access_key, secret_key, secure=uses_tls, region=region, http_client=pool
                )
                return work(client)
            except (MinioException, urllib3.exceptions.HTTPError, OSError, ValueError, SyntaxError) as error:
                reason = f"{error.code}: {error.message}" if isinstance(error, S3Error) else describe(error)[:300]
                through_proxy = f" through the proxy {proxy['proxy_url']}" if proxy else ""
                message = f"{self} at {self.settings.endpoint}{through_proxy}: {reason}"
                raise KubefortError(message, self._settings_hint()) from error

    def _settings_hint(self) -> str:
        if self.credentials is None:
            return "check --s3-endpoint, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        return f"check etcdSnapshots.s3 in cluster.yaml, and {self.credentials}"


def _connection_pool(proxy_arguments: Mapping[str, Any], *, require_tls: bool) -> PoolManager:
    """Return a pool for minio that restricts redirects, and that trusts the host's CAs, including corporate ones.

    minio's default pool trusts only public CAs.
    """
    base_class: Any = urllib3.ProxyManager if proxy_arguments else urllib3.PoolManager

    class RedirectCheckingPool(base_class):  # type: ignore[misc]
        # urllib3 calls this again for each redirect.
        def urlopen(self, method: str, url: str, redirect: bool = True, **kw: Any) -> Any:  # noqa: FBT001, FBT002
            if require_tls and urlsplit(url).scheme != "https":
                raise Refused(
                    f"the S3 store redirects to {urlsplit(url).hostname} without TLS; expected an https URL",
                    "fix the redirect on that server, or change etcdSnapshots.s3.endpoint in cluster.yaml",
                )
            # Only reads follow redirects. A redirected write loses its signature, and a 303 turns it into a GET
            # whose 200 would count as a stored snapshot.
            follows_redirects = redirect and method in ("GET", "HEAD")
            return super().urlopen(method, url, follows_redirects, **kw)

    retries = urllib3.Retry(total=2, backoff_factor=0.2, status_forcelist=(500, 502, 503, 504))
    timeout = urllib3.Timeout(connect=CONNECT_S, read=READ_S)
    return RedirectCheckingPool(timeout=timeout, retries=retries, ssl_context=tls.client_context(), **proxy_arguments)
