"""Request a URL outside the cluster, through the cluster's proxy."""

import asyncio
import os

import httpx
from kubefort.errors import Unavailable
from kubefort.model.settings.http_proxy import proxy_for
from kubefort.system import tls
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.hosts import stored_files

TIMEOUT_S = 20.0
"""For the whole request, including DNS and redirects."""
_HEADERS = {"Accept-Encoding": "identity", "User-Agent": "kubefort-coordinator"}


async def get(coordinator: Coordinator, url: str, limit: int) -> bytes:
    """Return at most `limit` bytes of a response. Raises Unavailable, without the URL, which may be a secret."""
    cluster = coordinator.records.require_cluster().cluster
    environment = stored_files.proxy_variables(coordinator, cluster) or os.environ
    context = await asyncio.to_thread(tls.client_context)
    try:
        proxy = proxy_for(url, environment)
        async with httpx.AsyncClient(verify=context, proxy=proxy, trust_env=False, timeout=None) as client:  # noqa: S113
            return await within(TIMEOUT_S, _read(client, url, limit))
    except TimeoutError:
        raise Unavailable(f"no response within {TIMEOUT_S:.0f} s") from None
    except httpx.TransportError as error:
        raise Unavailable(str(error) or type(error).__name__) from error
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise Unavailable(f"the URL or a redirect is not valid ({type(error).__name__})") from error
    except ImportError as error:  # httpx needs another package for SOCKS
        raise Unavailable("the coordinator cannot use a SOCKS proxy") from error


async def _read(client: httpx.AsyncClient, url: str, limit: int) -> bytes:
    async with client.stream("GET", url, headers=_HEADERS, follow_redirects=True) as response:
        schemes = [step.url.scheme for step in (*response.history, response)]
        if schemes[0] == "https" and "http" in schemes:
            raise Unavailable("the server redirects from https to http")
        if not response.is_success:
            raise Unavailable(f"HTTP {response.status_code}")
        body = b""
        async for chunk in response.aiter_raw():
            body += chunk
            if len(body) >= limit:
                break
        return body[:limit]
