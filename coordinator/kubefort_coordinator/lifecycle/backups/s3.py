"""Access a directory in an S3-compatible bucket. Only this module imports minio, and only on first use."""

import asyncio
import base64
import functools
import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from kubefort.config.s3 import S3Keys
from kubefort.errors import KubefortError, Refused, describe
from kubefort.model.settings.cluster import S3
from kubefort.model.settings.http_proxy import proxy_for
from kubefort.system import tls
lazy import urllib3
lazy from minio import Minio
lazy from minio.error import MinioException, S3Error
lazy from urllib3 import BaseHTTPResponse, PoolManager

from kubefort_coordinator.lifecycle.backups.s3_keys import KeySource

CONNECT_S = 10.0
READ_S = 60.0
DEFAULT_REGION = "us-east-1"
_REGION = "[A-Za-z0-9][-A-Za-z0-9_]{0,62}"


@dataclass(frozen=True)
class S3Object:
    """An S3 object: its name within the directory, its size in bytes, and its upload time in seconds since 1970."""

    name: str
    size: int
    time: float


class _Route(NamedTuple):
    """How requests name the bucket.

    Attributes:
        region: With None, minio takes it from the endpoint, or asks the store with GetBucketLocation.
        is_virtual_host: The bucket is in the host name instead of the path. minio does that by itself for AWS.
    """

    region: str | None
    is_virtual_host: bool = False


class _RouteSearch(NamedTuple):
    """A route that works or, if there is none, those refusals of the store that add to the first one."""

    route: _Route | None
    other_refusals: list[str]


@dataclass
class Bucket:
    """A `directory` under the prefix. Methods raise KubefortError.

    `environment` has the proxy variables.
    """

    settings: S3
    directory: str
    keys: KeySource = field(repr=False, compare=False)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    _working_route: _Route | None = field(default=None, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        return f"s3://{self.settings.bucket}/{self._object_key('')}"

    async def contents(self, below: str | None = None) -> list[S3Object]:
        """List the objects, oldest first. With `below`, list all whose names start with it, also in subdirectories."""
        prefix = self._object_key(below or "")
        is_recursive = below is not None
        entries = await self._call(
            lambda client: list(client.list_objects(self.settings.bucket, prefix, recursive=is_recursive)), prefix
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

    async def _call[T](self, work: Callable[[Minio], T], prefix: str | None = None) -> T:
        """Run `work`, which may be repeated. `prefix` is one that the keys may list; by default, the directory."""
        listable_prefix = self._object_key("") if prefix is None else prefix
        return await asyncio.to_thread(self._run_with_client, work, listable_prefix)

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

    def _run_with_client[T](self, work: Callable[[Minio], T], prefix: str) -> T:
        """Call `work` with a new client, and translate its failures to KubefortError. Blocks.

        If the store refuses this bucket's first request, look for a route that it accepts.
        """
        keys = self.keys.read()
        proxy = self._proxy_arguments()
        new_pool = functools.partial(
            _connection_pool, proxy, require_tls=urlsplit(self.settings.endpoint).scheme == "https"
        )
        with new_pool() as pool:
            connect = functools.partial(self._client, keys=keys, pool=pool)
            route = self._working_route or _Route(self.settings.region or None)
            other_refusals: list[str] = []
            try:
                try:
                    result = work(connect(route))
                except (MinioException, ValueError, SyntaxError) as error:
                    if self._working_route is not None:
                        raise
                    # A listing from the target of a redirect would say nothing about the route.
                    with new_pool(redirects_reads=False) as direct_pool:
                        connect_directly = functools.partial(self._client, keys=keys, pool=direct_pool)
                        self._working_route, other_refusals = self._find_route(prefix, connect_directly, error)
                    if self._working_route is None:
                        raise
                    return work(connect(self._working_route))
            except (MinioException, urllib3.exceptions.HTTPError, OSError, ValueError, SyntaxError) as error:
                reason = "; ".join((_describe_failure(error), *other_refusals))
                through_proxy = f" through the proxy {proxy['proxy_url']}" if proxy else ""
                message = f"{self} at {self.settings.endpoint}{through_proxy}: {reason}"
                raise KubefortError(message, self._hint(error)) from error
        self._working_route = route
        return result

    def _client(self, route: _Route, keys: S3Keys, pool: PoolManager) -> Minio:
        endpoint = urlsplit(self.settings.endpoint)
        client = Minio(
            endpoint.netloc,
            access_key=keys.access_key,
            secret_key=keys.secret_key,
            session_token=keys.session_token,
            secure=endpoint.scheme == "https",
            region=route.region,
            http_client=pool,
        )
        if route.is_virtual_host:
            client.enable_virtual_style_endpoint()  # type: ignore[no-untyped-call]
        return client

    def _find_route(self, prefix: str, connect: Callable[[_Route], Minio], first_error: Exception) -> _RouteSearch:
        """Look for a route on which the bucket can be listed, after the usual one has failed with `first_error`.

        Many policies do not allow GetBucketLocation, and some stores accept a bucket only in the host name. No error
        code for either is common to all stores.
        """
        # minio has no public attribute for the region that it has found in the endpoint.
        region = connect(_Route(self.settings.region or None))._base_url.region or DEFAULT_REGION
        routes = [_Route(region)]
        if not _is_ip_address(urlsplit(self.settings.endpoint).hostname or ""):
            routes.append(_Route(region, is_virtual_host=True))
        seen_codes = {getattr(first_error, "code", None)}
        refusals = []
        for first_guess in routes:
            route = first_guess
            error = self._listing_error(connect(route), prefix)
            named_region = _region_named_by(error) if error else None
            if named_region not in (None, region) and not self.settings.region:
                route = route._replace(region=named_region)
                error = self._listing_error(connect(route), prefix)
            if error is None:
                return _RouteSearch(route, [])
            if isinstance(error, S3Error) and error.code not in seen_codes:
                seen_codes.add(error.code)
                style = " with the bucket in the host name" if route.is_virtual_host else ""
                refusals.append(f"in the region {route.region}{style}: {_describe_failure(error)}")
        return _RouteSearch(None, refusals)

    def _listing_error(self, client: Minio, prefix: str) -> Exception | None:
        """Return why `client` cannot list the bucket, or None if it can.

        A store that ignores the host name answers with the list of all buckets. It would take the first part of an
        object's key for the bucket, so only a listing of this very bucket counts.
        """
        query: dict[str, Any] = {"list-type": "2", "max-keys": "1", "delimiter": "/", "prefix": prefix}
        try:
            # minio's public method does not say what the store has listed.
            listing = client._execute("GET", self.settings.bucket, query_params=query).data
        except (MinioException, urllib3.exceptions.HTTPError, OSError, ValueError, SyntaxError, Refused) as error:
            return error
        if b"<ListBucketResult" in listing and f"<Name>{self.settings.bucket}</Name>".encode() in listing:
            return None
        return ValueError("the answer is not a listing of the bucket")

    def _hint(self, error: BaseException) -> str:
        region = _region_named_by(error)
        if self.settings.region and region not in (None, self.settings.region):
            return f"the bucket is in the region {region}, not {self.settings.region}; set {self.keys.region_setting}"
        return self.keys.hint


def _describe_failure(error: BaseException) -> str:
    return f"{error.code}: {error.message}" if isinstance(error, S3Error) else describe(error)[:300]


def _region_named_by(error: BaseException) -> str | None:
    """Return the bucket's region if the store has refused a request and named it, in a header or in the body."""
    if not isinstance(error, S3Error):
        return None
    in_header = re.fullmatch(f"({_REGION})", error.response.headers.get("x-amz-bucket-region", ""))
    in_body = re.search(f"<Region>({_REGION})</Region>", error.response.data.decode(errors="replace"))
    match = in_header or in_body
    return match[1] if match else None


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _require_completed(response: BaseHTTPResponse) -> None:
    """Raise an error of minio if CompleteMultipartUpload has failed although its status is 200.

    S3 sends the status before it assembles the parts, and then any error in the body. minio takes that for success.
    """
    if response.status != HTTPStatus.OK or b"<CompleteMultipartUploadResult" in response.data:
        return
    if b"<Error" in response.data:
        raise S3Error.fromxml(response)
    raise MinioException("the store has not confirmed that the upload is complete")


def _connection_pool(
    proxy_arguments: Mapping[str, Any], *, require_tls: bool, redirects_reads: bool = True
) -> PoolManager:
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
            follows_redirects = redirect and redirects_reads and method in ("GET", "HEAD")
            response = super().urlopen(method, url, follows_redirects, **kw)
            if method == "POST" and "uploadId=" in urlsplit(url).query:
                _require_completed(response)
            return response

    private_headers = {*urllib3.Retry.DEFAULT_REMOVE_HEADERS_ON_REDIRECT, "X-Amz-Security-Token"}
    retries = urllib3.Retry(
        total=2, backoff_factor=0.2, status_forcelist=(500, 502, 503, 504), remove_headers_on_redirect=private_headers
    )
    timeout = urllib3.Timeout(connect=CONNECT_S, read=READ_S)
    return RedirectCheckingPool(timeout=timeout, retries=retries, ssl_context=tls.client_context(), **proxy_arguments)
