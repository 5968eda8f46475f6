"""The coordinator keeps answering while a request waits for a subprocess or for a new key. The threads are real."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc
import pytest
from kubefort.model import document
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.util import off_loop

from tests.explore.bundles import bundle
from tests.explore.templates import OLD, bootstrap_arguments, entries
from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.records import seen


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


async def start_bootstrap(loopback, **settings):
    loopback.coordinator.bundles.add(bundle(loopback.directory / OLD, OLD))
    arguments = document.encode(bootstrap_arguments(entries(1, 0), **settings))
    async with loopback.control() as stub:
        answer = await stub.StartOperation(control_pb2.StartOperationRequest(kind="bootstrap", arguments=arguments))
    return document.decode(answer.operation, OperationState, "operation")


async def test_requests_are_answered_while_a_binary_is_asked_about_a_flag(loopback, tmp_path, monkeypatch):
    stall, binary = Stall(), tmp_path / "kube-apiserver"
    binary.write_text('#!/bin/sh\ntest "$1" = --help\n')
    binary.chmod(0o700)

    def executable(*_):
        stall.hold()
        return binary

    monkeypatch.setattr(Bundles, "executable", executable)
    components = {"kube-apiserver": ComponentSettings(extra_args={"no-such-flag": "1"})}
    request = asyncio.create_task(start_bootstrap(loopback, components=components))
    await stall.release_after(lambda: seen(loopback))
    with pytest.raises(grpc.aio.AioRpcError, match="rejected by the bundle"):
        await request
    assert not loopback.coordinator.records.operations()


async def test_requests_are_answered_while_the_cluster_keys_are_generated(loopback, monkeypatch):
    stall, new_key = Stall(), identity.new_key

    def slow_rsa(algorithm="ECDSA-P256"):
        if algorithm == "RSA-4096":
            stall.hold()
        return new_key()

    monkeypatch.setattr(identity, "new_key", slow_rsa)
    request = asyncio.create_task(start_bootstrap(loopback, key_algorithm="RSA-4096"))
    await stall.release_after(lambda: seen(loopback))
    assert (await request).status == "running"
    assert len(loopback.coordinator.records.operations()) == 1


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
