"""Download files into the lab's cache and verify their checksums."""

import http.client
import shutil
import time
import urllib.error
import urllib.request
from pathlib import Path

from tests.lab import proxy
from tests.lab.archive import sha256
from tests.lab.paths import cache, locked
from tests.lab.shell import LabError

ATTEMPTS = 3
RETRY_DELAY_S = 1.0
TIMEOUT_S = 120.0


class ChecksumMismatch(LabError):
    """A downloaded file does not have the expected SHA-256 digest."""


class _NoDowngrade(urllib.request.BaseHandler):
    """Refuse every unencrypted request after an https request. urllib calls these methods before each request."""

    _encrypted = False

    def https_request(self, request: urllib.request.Request) -> urllib.request.Request:
        self._encrypted = True
        return request

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        if self._encrypted:
            raise urllib.error.URLError(f"redirected to {request.full_url}, expected an https URL")
        return request

    ftp_request = http_request


def file(url: str, digest: str) -> Path:
    """Return the cached copy of `url`, downloading it first if needed. `digest` is its SHA-256 in hex.

    Raises ChecksumMismatch, or LabError if the download fails on every attempt.
    """
    file_name = url.rpartition("/")[2]
    target = cache() / "downloads" / f"{digest[:16]}-{file_name}"
    with locked(f"download-{digest[:16]}"):
        if target.exists() and sha256(target) == digest:
            return target
        target.parent.mkdir(exist_ok=True)
        partial = target.with_name(f".{target.name}")
        _save(url, partial)
        actual_digest = sha256(partial)
        if actual_digest != digest:
            partial.unlink()
            raise ChecksumMismatch(f"{url} has SHA-256 {actual_digest}, expected {digest}")
        partial.replace(target)
    return target


def text(url: str, timeout: float = 20.0) -> str:
    """Return a small document, such as a checksum file. `timeout` is in seconds. Raises LabError.

    Nothing verifies the document, so a redirect from https to another scheme is refused.
    """
    try:
        with urllib.request.build_opener(_NoDowngrade, proxy.handler(url)).open(url, timeout=timeout) as response:
            return str(response.read(1 << 20).decode(errors="replace"))
    except (OSError, http.client.HTTPException) as error:
        raise LabError(f"cannot download {url}: {error}") from error


def _save(url: str, target: Path) -> None:
    """Download `url` to `target`. Retry after any error but a 404. Raises LabError."""
    opener = urllib.request.build_opener(proxy.handler(url))
    for attempt in range(1, ATTEMPTS + 1):
        try:
            with opener.open(url, timeout=TIMEOUT_S) as response, target.open("wb") as handle:
                shutil.copyfileobj(response, handle, 1 << 20)
                if response.length:  # the part of Content-Length that has not arrived
                    raise http.client.IncompleteRead(b"", response.length)
            return
        except (OSError, http.client.HTTPException) as error:
            not_found = isinstance(error, urllib.error.HTTPError) and error.code == 404
            if not_found or attempt == ATTEMPTS:
                raise LabError(f"cannot download {url}: {error}") from error
            time.sleep(RETRY_DELAY_S * attempt)
