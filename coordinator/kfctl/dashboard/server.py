"""Serve the page and its data over HTTP on loopback, with Starlette and Uvicorn."""

import os
import socket
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import msgspec
import uvicorn
from kubefort.errors import Refused
from kubefort.model.text import printable_lines
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from kfctl.dashboard import guard, views
from kfctl.dashboard.source import DashboardSource

STATIC = Path(__file__).with_name("static")
MAX_TEXT = 8000
_SCRIPT = "text/javascript"
_TYPES = {".html": "text/html", ".css": "text/css", ".js": _SCRIPT, ".mjs": _SCRIPT, ".svg": "image/svg+xml"}


def listen(port: int) -> socket.socket:
    """Return a socket that listens on 127.0.0.1. Port 0 is any free port. Raises Refused."""
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise Refused(
            f"cannot listen on 127.0.0.1:{port}: {os.strerror(error.errno or 0)}",
            "pass another --port, or omit the flag to use a free port",
        ) from error


class _StaticFile(NamedTuple):
    content: bytes
    media_type: str


def _read_static_files() -> dict[str, _StaticFile]:
    """Return the page's files by the path of their URL."""
    files = {}
    for path in STATIC.rglob("*"):
        if path.suffix in _TYPES:
            url_path = f"/{path.relative_to(STATIC)}".removesuffix("index.html")
            files[url_path] = _StaticFile(path.read_bytes(), _TYPES[path.suffix])
    return files


def application(source: DashboardSource, sessions: guard.Sessions, opened: Callable[[], None]) -> ASGIApp:
    """Return the ASGI application. It calls `opened` whenever a ticket is used."""
    # Read the files once, so that a package upgrade cannot give this server the page of another version.
    files = _read_static_files()

    async def respond(request: Request, path: str) -> Response:
        authorization = request.headers.get("authorization", "")
        # The page trades its one-time ticket for a session secret, which /api/state requires. An invalid ticket or
        # secret falls through to the 401 below.
        if path == "/api/session":
            secret = sessions.exchange(authorization)
            if secret is not None:
                opened()
                return _json({"secret": secret})
        if path == "/api/state" and sessions.admits(authorization):
            return _json(await views.state(source, request.query_params))
        if path in files:
            return Response(files[path].content, media_type=files[path].media_type)
        return _error(HTTPStatus.UNAUTHORIZED if path.startswith("/api/") else HTTPStatus.NOT_FOUND)

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        refused = guard.refusal(scope["method"], scope["path"], Headers(scope=scope))
        response = _error(refused) if refused else await respond(Request(scope), scope["path"])
        response.headers.update(guard.HEADERS)
        await response(scope, receive, send)

    return guarded


def server(app: ASGIApp) -> uvicorn.Server:
    """Return a server for `app` that logs only errors, and does not trust the headers of proxies."""
    config = uvicorn.Config(
        app,
        http="h11",
        ws="none",
        lifespan="off",
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=5,
    )
    return uvicorn.Server(config)


def _error(status: HTTPStatus) -> Response:
    return Response(status.phrase, status, media_type="text/plain")


def _json(value: object) -> Response:
    return Response(msgspec.json.encode(_printable(value)), media_type="application/json")


def _printable(value: object) -> object:
    """Write out invisible characters, with which a host could reverse or hide text. The page escapes markup."""
    if isinstance(value, dict):
        return {key: _printable(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_printable(item) for item in value]
    return printable_lines(value, MAX_TEXT) if isinstance(value, str) else value
