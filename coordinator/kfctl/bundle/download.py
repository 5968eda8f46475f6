"""Download files over HTTP(S) with retries and resumption, and verify their SHA-256 checksums before use."""

import contextlib
import errno
import http.client
import os
import re
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any

import requests.utils
import urllib3
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.system import file_status, files, tls
lazy from rich import console, progress

from kfctl.bundle.redirects import Redirects

RETRY = urllib3.Retry(total=5, backoff_factor=0.5, status_forcelist=(408, 429, 500, 502, 503, 504), retry_after_max=120)
TIMEOUT_S = 60.0
CHUNK = 1 << 20
MAX_FILE = 2 << 30
"""The most bytes to accept for a file whose size is not known in advance."""


class HttpError(KubefortError):
    """An HTTP error response. `code` is the status code, and `origin` is the server that sent it, after redirects."""

    def __init__(self, url: str, code: int, headers: Mapping[str, str], origin: str) -> None:
        problem = " (a redirect loop, or a redirect without an http or https URL)" if 300 <= code < 400 else ""
        super().__init__(f"{url}: HTTP {code}{problem}", "check the version, the URL and the proxy (https_proxy)")
        self.code = code
        self.headers = headers
        self.origin = origin


class _Proxies(urllib.request.ProxyHandler):
    """Also honours the IPv4 CIDRs in no_proxy, which urllib ignores."""

    def proxy_open(self, req: urllib.request.Request, proxy: str, type: str) -> Any:
        is_direct = requests.utils.should_bypass_proxies(req.full_url, None)
        return None if is_direct else super().proxy_open(req, proxy, type)


@contextlib.contextmanager
def opened(
    url: str,
    headers: Mapping[str, str] | None = None,
    authorizations: Mapping[str, str] | None = None,
    *,
    allow_downgrade: bool = False,
    form: bytes | None = None,
    timeout: float = TIMEOUT_S,
) -> Iterator[http.client.HTTPResponse]:
    """Send a GET request, or POST `form`; follow the redirects and yield the response.

    `authorizations` maps origins (`HttpError.origin`) to Authorization headers; see `Redirects` for who gets which.
    Raises HttpError for an error status, Unavailable if the connection fails, and InvalidInput for an invalid URL.
    A redirect from https to http raises Refused; set `allow_downgrade` only if the content has a known checksum.
    """
    if not url.startswith(("https://", "http://")):
        raise InvalidInput(f"{url} is not an http or https URL")
    headers = {"User-Agent": "kfctl", **(headers or {})}  # some CDNs answer urllib's own name with 403
    redirects = Redirects(authorizations or {}, allow_downgrade=allow_downgrade)
    https = urllib.request.HTTPSHandler(context=tls.client_context())
    try:
        try:
            request = urllib.request.Request(url, form, headers)  # noqa: S310 - scheme checked above
            response = urllib.request.build_opener(_Proxies(), https, redirects).open(request, timeout=timeout)
        except ValueError as error:
            raise InvalidInput(
                f"{url} is not a valid URL, or redirects to an invalid one: {error}", "check the URL and its server"
            ) from error
        with response:
            yield response
    except urllib.error.HTTPError as error:
        response_headers = {name.lower(): value for name, value in error.headers.items()}
        raise HttpError(redirects.describe(url), error.code, response_headers, redirects.origins[-1]) from error
    except (OSError, http.client.HTTPException) as error:
        if _is_disk_error(error):
            raise  # the caller cannot write its file, which is not the server's fault
        raise _connection_error(error, redirects.describe(url)) from error


def _is_disk_error(error: Exception) -> bool:
    if not isinstance(error, OSError):
        return False
    return bool(error.filename) or error.errno in (errno.ENOSPC, errno.EDQUOT)


def _connection_error(error: Exception, url: str) -> KubefortError:
    """Return Refused for an untrusted certificate, which a retry cannot fix, and otherwise Unavailable."""
    cause = getattr(error, "reason", None) or error  # urllib wraps the socket's error in a URLError
    if isinstance(cause, ssl.SSLCertVerificationError):
        return Refused(
            f"cannot verify the certificate of {url}: {cause.verify_message}",
            "check the clock, install ca-certificates, or name the CA of your proxy or mirror in SSL_CERT_FILE",
        )
    return Unavailable(f"cannot fetch {url}: {cause}", "check the network and proxy (https_proxy)")


def retrying[T](request: Callable[[], T], bytes_received: Callable[[], int] = lambda: 0) -> T:
    """Run `request`, and repeat it after temporary failures as often as RETRY allows.

    A failed attempt that got further than all before it, according to `bytes_received()`, starts the count again.
    """
    retry = RETRY
    most_bytes = bytes_received()
    while True:
        try:
            return request()
        except (HttpError, Unavailable) as error:
            response = None
            if isinstance(error, HttpError):
                if not retry.is_retry("GET", error.code):
                    raise
                # urllib3 reads the Retry-After header from a response of its own type.
                response = urllib3.HTTPResponse(status=error.code, headers=error.headers)
            if bytes_received() > most_bytes:
                retry = RETRY
                most_bytes = bytes_received()
            try:
                retry = retry.increment("GET", response=response)
            except urllib3.exceptions.MaxRetryError:
                raise error from error.__cause__
        try:
            retry.sleep(response)
        except urllib3.exceptions.InvalidHeader:  # Retry-After is malformed
            retry.sleep()


def require_reachable(url: str) -> None:
    """Raise Unavailable unless the server responds, with any status.

    Two short attempts get past one lost connection, and do not keep a host without internet access waiting.
    """
    try:
        _request_once(url)
    except Unavailable:
        _request_once(url)


def _request_once(url: str) -> None:
    with contextlib.suppress(HttpError), opened(url, allow_downgrade=True, timeout=10.0):
        pass


def fetch(
    url: str,
    headers: Mapping[str, str] | None = None,
    authorizations: Mapping[str, str] | None = None,
    limit: int = CHUNK,
    **options: Any,
) -> bytes:
    """Return the body of a response from `opened`, with retries. Raises InvalidInput if it exceeds `limit` bytes."""

    def request() -> bytes:
        with opened(url, headers, authorizations, **options) as response:
            body = response.read(limit + 1)
            if len(body) > limit:
                raise InvalidInput(f"{url} has more than {limit} bytes", "check the URL and its server")
            if response.length:  # read() does not raise if the connection closes early
                raise http.client.IncompleteRead(b"", response.length)
            return body

    return retrying(request)


def text(url: str) -> str:
    """Download a text file of up to 1 MiB and return its content."""
    return fetch(url).decode(errors="replace")


def download(
    url: str, target: Path, sha256: str, authorizations: Mapping[str, str] | None = None, limit: int = MAX_FILE
) -> None:
    """Download `url` to `target`, unless `target` already has this checksum. Raises InvalidInput on a mismatch.

    An interrupted download continues at the byte at which it stopped, even in a later run.
    """
    if not re.fullmatch("[0-9a-f]{64}", sha256):
        raise InvalidInput(f"no SHA-256 checksum is known for {url}")
    if file_status.is_file(target) and files.sha256(target) == sha256:
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = target.with_name(f".{target.name}.part")
    # What an earlier run left may be damaged, or of another version. Then a second attempt starts from the beginning.
    attempts = 2 if file_status.exists(partial) else 1
    for _ in range(attempts):
        retrying(lambda: _download_rest(url, partial, authorizations, limit), bytes_received=lambda: _size(partial))
        actual_sha256 = files.sha256(partial)
        if actual_sha256 == sha256:
            os.replace(partial, target)
            return
        partial.unlink()
    raise InvalidInput(
        f"{url}: checksum is {actual_sha256}, expected {sha256}",
        "re-run the command; if the mismatch persists, do not use this source",
    )


def _size(path: Path) -> int:
    return path.stat().st_size if file_status.exists(path) else 0


def _download_rest(url: str, partial: Path, authorizations: Mapping[str, str] | None, limit: int) -> None:
    """Download the rest of the file `partial`, or all of it if the server ignores ranges. Stop after `limit` bytes."""
    offset = _size(partial)
    headers = {"Range": f"bytes={offset}-"} if offset else {}
    try:
        with opened(url, headers, authorizations, allow_downgrade=True) as response:
            mode = "ab" if response.status == HTTPStatus.PARTIAL_CONTENT else "wb"
            with partial.open(mode) as file, _progress_bar(file.tell(), response.length) as advance:
                while chunk := response.read1(CHUNK):
                    written = file.write(chunk)
                    advance(written)
                    if file.tell() > limit:
                        return  # the caller's checksum rejects the file
                # `length` counts the bytes still to come. read1() does not raise if the connection closes early.
                if response.length:
                    raise http.client.IncompleteRead(b"", response.length)
    except HttpError as error:
        has_all_bytes = offset > 0 and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE
        if not has_all_bytes:
            raise


@contextlib.contextmanager
def _progress_bar(done: int, remaining: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if standard error is a terminal, and yield the function that counts bytes."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    if remaining:
        total: int | None = done + remaining
    else:
        total = remaining  # 0, or None if the server did not send a length
    columns = (progress.BarColumn(), progress.DownloadColumn(binary_units=True), progress.TransferSpeedColumn())
    with progress.Progress(*columns, console=console.Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=total, completed=done)
        yield lambda count: bar.advance(task, count)
