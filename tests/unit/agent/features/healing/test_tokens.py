"""Restart kubelet for service account tokens from the future, but only if that helps."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import time
from pathlib import Path

import pytest
from kubefort.system import files, paths
from kubefort_agent.core.components.kubelet import UNIT
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.resources.starts import record_start, started_with
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing import tokens
from kubefort_agent.system import Host

from tests.support.agent.specs import make_spec
from tests.support.servers.ca import CertificateAuthority


def write_token(host: Host, pod: str, claims: bytes) -> None:
    path = paths.KUBELET / f"pods/{pod}/volumes/kubernetes.io~projected/kube-api-access-abcde/token"
    files.write(host.path(path), b"e30." + base64.urlsafe_b64encode(claims).rstrip(b"=") + b".c2ln")


@pytest.mark.parametrize(
    ("token_s", "server_s", "paused_s", "restarts"),
    [(7200, 0, 0, True), (7200, 7200, 0, False), (7200, 0, 600, False), (0, 0, 0, False), (-7200, 0, 0, False)],
)
async def test_kubelet_restarts_once_if_the_api_server_rejects_a_token_as_too_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, token_s: int, server_s: int, paused_s: int, restarts: bool
) -> None:
    host, report, now = Host(tmp_path), Report("cp1", tmp_path), time.time()
    monkeypatch.setattr(tokens, "api_server_time", lambda host, server: now + server_s)
    watch = tokens.TokenWatcher(Scope(host, report, lambda: make_spec(paused_until=now + paused_s)))
    write_token(host, "a", json.dumps({"nbf": int(now) + token_s, "sub": "a"}).encode())
    for number, damaged in enumerate((b"", b"[]", b'{"nbf": "x"}', b"\xff", b'{"a":' * 2000)):
        write_token(host, str(number), damaged)
    record_start(host, UNIT, "digest")
    await watch.check_and_report()
    assert (not started_with(host, UNIT), len(report.events)) == (restarts, int(restarts))
    record_start(host, UNIT, "digest")
    watch._next_restart = 0.0
    await watch.check_and_report()
    assert started_with(host, UNIT)


async def test_the_api_server_tells_its_time_even_if_it_refuses_the_request(tmp_path: Path) -> None:
    host, ca, context = Host(tmp_path), CertificateAuthority(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pair = ca.issue("kube-apiserver")
    files.write(host.path(paths.PKI / "ca.crt"), ca.certificate)
    files.write(tmp_path / "server.pem", pair.certificate + pair.key)
    context.load_cert_chain(tmp_path / "server.pem")

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 401 Unauthorized\r\nDate: Fri, 15 Jan 2027 08:00:00 GMT\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0, ssl=context) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await asyncio.to_thread(tokens.api_server_time, host, url) == 1_800_000_000
