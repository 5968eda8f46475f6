"""The coordinator keeps answering while a request waits for a subprocess or for a new key."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc
import pytest
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.util import off_loop

from tests.support.coordinator.running import arguments, events, serving
from tests.support.coordinator.world import LONG


class Stall:
    """Holds its first caller until the coordinator has answered another request."""

    def __init__(self) -> None:
        self._entered, self._released = threading.Event(), threading.Event()

    def hold(self) -> None:
        self._entered.set()
        assert self._released.wait(LONG), "the event loop is blocked"

    async def release_after(self, request: Callable[[], Awaitable[object]]) -> None:
        assert await asyncio.to_thread(self._entered.wait, LONG)
        await request()
        self._released.set()


async def test_requests_are_answered_while_a_binary_is_asked_about_a_flag(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stall, binary = Stall(), tmp_path / "kube-apiserver"
    binary.write_text('#!/bin/sh\ntest "$1" = --help\n')
    binary.chmod(0o700)

    def executable(*_: object) -> Path:
        stall.hold()
        return binary

    async with serving(tmp_path) as running:
        monkeypatch.setattr(Bundles, "executable", executable)
        components = {"kube-apiserver": ComponentSettings(extra_args={"no-such-flag": "1"})}
        request = asyncio.create_task(running.start("bootstrap", arguments(components=components)))
        await stall.release_after(lambda: events(running))
        with pytest.raises(grpc.aio.AioRpcError, match="rejected by the bundle"):
            await request
        assert not running.world.coordinator.records.operations()


async def test_requests_are_answered_while_the_cluster_keys_are_generated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stall, new_key = Stall(), identity.new_key

    def slow_rsa(algorithm: str = "ECDSA-P256") -> str:
        if algorithm == "RSA-4096":
            stall.hold()
        return new_key()

    async with serving(tmp_path) as running:
        monkeypatch.setattr(identity, "new_key", slow_rsa)
        request = asyncio.create_task(running.start("bootstrap", arguments(key_algorithm="RSA-4096")))
        await stall.release_after(lambda: events(running))
        assert (await request).status == "running"
        assert len(running.world.coordinator.records.operations()) == 1


async def test_the_client_keys_for_an_external_ca_are_generated_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pki, new_key = Pki(tmp_path), identity.new_key
    external = CertificateAuthority(CertificateAuthority.from_key(new_key(), "external").certificate, "")

    def in_thread(algorithm: str) -> str:
        assert threading.current_thread() is not threading.main_thread()
        return new_key()

    monkeypatch.setattr(identity, "new_key", in_thread)
    await off_loop.run(lambda: pki.ensure_cluster_keys("RSA-4096", {"kubernetes": external, "etcd": external}))
    assert pki.client_key("kubernetes", "RSA-4096") != pki.client_key("etcd", "RSA-4096")
