"""Download files over HTTP(S) with retries, and verify their SHA-256 checksums before use."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import shutil
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.system.retry import backoff

from kfctl.bundle.redirects import Redirects
from kfctl.bundle.verify import digest

TRIES = 4
TIMEOUT_S = 60.0
CHUNK = 1 << 20


class HttpError(KubefortError):
    """An HTTP error response. `code` is the status code, and `origin` is the server that sent it, after redirects."""

    def __init__(self, url: str, code: int, headers: Mapping[str, str], origin: str) -> None:
        problem = " (a redirect loop, or a redirect without an http or https URL)" if 300 <= code < 400 else ""
        super().__init__(f"{url}: HTTP {code}{problem}", "check the version, the URL and the proxy (https_proxy)")
        self.code, self.headers, self.origin = code, headers, origin


@contextlib.contextmanager
def opened(
    url: str,
    headers: Mapping[str, str] | None = None,
    tokens: Mapping[str, str] | None = None,
    *,
    allow_downgrade: bool = False,
) -> Iterator[http.client.HTTPResponse]:
    """Send a GET request, follow its redirects and yield the response.

    `tokens` maps origins (`HttpError.origin`) to bearer tokens; `Redirects` decides which server gets which header.
    Raises HttpError for an error status, Unavailable if the connection fails, and InvalidInput for an invalid URL.
    A redirect from https to http raises Refused; set `allow_downgrade` only if the content has a known checksum.
    """
    if not url.startswith(("https://", "http://")):
        raise InvalidInput(f"{url} is not an http or https URL")
    redirects = Redirects(tokens or {}, allow_downgrade=allow_downgrade)
    try:
        try:
            request = urllib.request.Request(url, headers=dict(headers or {}))  # noqa: S310 - scheme checked above
            response = urllib.request.build_opener(redirects).open(request, timeout=TIMEOUT_S)
        except ValueError as error:
            raise InvalidInput(
                f"{url} is not a valid URL, or redirects to an invalid one: {error}", "check the URL and its server"
            ) from error
        with response:
            yield response
    except urllib.error.HTTPError as error:
        received = {k.lower(): v for k, v in error.headers.items()}
        raise HttpError(redirects.describe(url), error.code, received, redirects.origins[-1]) from error
    except (OSError, http.client.HTTPException) as error:
        why = getattr(error, "reason", None) or error
        raise Unavailable(
            f"cannot fetch {redirects.describe(url)}: {why}", "check the network and proxy (https_proxy)"
        ) from error


def text(url: str) -> str:
    """Download a text file of up to 1 MiB and return its content."""
    for attempt, pause in enumerate(backoff(0.5, 8.0), 1):
        try:
            with opened(url) as response:
                return response.read(CHUNK).decode()
        except Unavailable:
            if attempt == TRIES:
                raise
        time.sleep(pause)
    raise AssertionError


def download(url: str, target: Path, sha256: str, tokens: Mapping[str, str] | None = None) -> None:
    """Download `url` to `target`, unless `target` already has this checksum. Raises InvalidInput on a mismatch."""
    if not re.fullmatch("[0-9a-f]{64}", sha256):
        raise InvalidInput(f"no SHA-256 checksum is known for {url}")
    if target.is_file() and digest(target)[0] == sha256:
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    part = target.with_name(f".{target.name}.part")
    for attempt, pause in enumerate(backoff(0.5, 8.0), 1):
        try:
            with opened(url, tokens=tokens, allow_downgrade=True) as response, part.open("wb") as file:
                shutil.copyfileobj(response, file, CHUNK)
                if response.length:  # read() does not raise if the connection closes early
                    raise http.client.IncompleteRead(b"", response.length)
            break
        except Unavailable:
            if attempt == TRIES:
                raise
        time.sleep(pause)
    found = digest(part)[0]
    if found != sha256:
        part.unlink()
        raise InvalidInput(
            f"{url}: checksum is {found}, expected {sha256}",
            "re-run the command; if the mismatch persists, do not use this source",
        )
    os.replace(part, target)
