"""Behind a proxy, downloads use it and nothing else does."""

import os
import urllib.request
from collections.abc import Iterator
from unittest import mock

import pytest

from tests.lab import download, proxy
from tests.lab.shell import LabError
from tests.support.servers.registry import Reply, Server, serving


@pytest.fixture
def server() -> Iterator[Server]:
    """A proxy that answers every request itself. The environment named it, and has been through `hide`."""
    with serving(lambda _: Reply(200, body=b"proxied")) as started:
        variables = {"HTTP_PROXY": started.url, "no_proxy": "a, .near.invalid"}
        with mock.patch.dict(os.environ, variables, clear=True):
            proxy.hide()
            proxy.hide()  # as in a child process
            yield started


def test_only_downloads_see_the_proxy(server: Server) -> None:
    assert urllib.request.getproxies() == {}
    assert proxy.variables() == {"http_proxy": server.url, "no_proxy": "a, .near.invalid"}
    assert download.text("http://far.invalid/file") == "proxied"


@pytest.mark.parametrize("host", ["mirror.near.invalid", "127.0.0.1:9"])
def test_loopback_and_the_exceptions_are_reached_directly(server: Server, host: str) -> None:
    with pytest.raises(LabError):
        download.text(f"http://{host}/file")
    assert not server.requests
