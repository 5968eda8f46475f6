"""Decide which headers follow an HTTP redirect (RFC 9110, section 15.4).

urllib resolves the Location header and stops loops. Unlike requests, it trusts the host's CAs and ignores ~/.netrc.
"""

import urllib.error
from collections.abc import Mapping
from http.client import HTTPMessage
from typing import IO
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, Request

from kubefort.errors import Refused

_DEFAULT_PORTS = {"http": 80, "https": 443}


def origin(url: str) -> str:
    """Return "scheme://host[:port]" of an http or https URL, without a default port. Raises ValueError."""
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("the host is missing")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    port = "" if parts.port in (None, _DEFAULT_PORTS[parts.scheme]) else f":{parts.port}"
    return f"{parts.scheme}://{host}{port}"


class Redirects(HTTPRedirectHandler):
    """A urllib handler for one GET request and its redirects. It keeps every header except credentials.

    Authorization and Cookie headers are dropped when the origin changes. `authorizations` maps origins to Authorization
    headers: each is sent only to its own origin, and never after a downgrade from https to http. `origins` lists the
    origin of each request so far. A downgrade is followed only with `allow_downgrade`, for content that is verified.
    """

    def __init__(self, authorizations: Mapping[str, str], *, allow_downgrade: bool = False) -> None:
        self._authorizations = authorizations
        self._allow_downgrade = allow_downgrade
        self.origins: list[str] = []

    def describe(self, url: str) -> str:
        """Return `url` and where it led, for errors. Only the origin is shown: a signed URL is a credential."""
        return f"{url} (redirected to {self.origins[-1]})" if len(set(self.origins)) > 1 else url

    def http_request(self, request: Request) -> Request:
        """Add the Authorization header of the request's origin. urllib calls this before each request.

        Raises Refused for a downgrade from https to http that is not allowed.
        """
        target = origin(request.full_url)
        has_used_https = any(earlier.startswith("https:") for earlier in self.origins)
        downgraded = has_used_https and target.startswith("http:")
        if downgraded and not self._allow_downgrade:
            raise Refused(
                f"{self.origins[-1]} redirects to {target}, which is not encrypted; expected an https URL",
                "fix the redirect on that server, or name a mirror with a flag such as --binaries-url or --registry",
            )
        self.origins.append(target)
        if target in self._authorizations and not downgraded:
            request.add_unredirected_header("Authorization", self._authorizations[target])
        return request

    https_request = http_request

    def redirect_request(  # noqa: PLR0917 - urllib dictates the signature
        self, req: Request, fp: IO[bytes], code: int, msg: str, headers: HTTPMessage, newurl: str
    ) -> Request:
        """Return the request for `newurl`. Raises HTTPError unless it is an http or https URL."""
        fp.close()  # urllib would read the whole body into memory.
        if urlsplit(newurl).scheme not in _DEFAULT_PORTS:
            raise urllib.error.HTTPError(req.full_url, code, msg, headers, None)
        # urllib adds Proxy-Authorization again if the new URL also goes through the proxy.
        dropped = {"proxy-authorization"}
        if origin(newurl) != origin(req.full_url):
            dropped |= {"authorization", "cookie"}
        kept = {name: value for name, value in req.headers.items() if name.lower() not in dropped}
        return Request(newurl, headers=kept)  # noqa: S310 - the scheme is checked above
