"""The probe of another host, against real sockets. Each loopback address stands for one host."""

import asyncio
import contextlib
import errno
import socket
import time
from collections import Counter
from collections.abc import Iterator

import pytest
from kubefort_agent.features.power import signs_of_life
from kubefort_agent.features.power.signs_of_life import probe

FROZEN, REFUSING = "127.0.39.1", "127.0.39.2"


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A port on which the kernel of FROZEN accepts connections that no process serves."""
    monkeypatch.setattr(signs_of_life, "TICK_S", 0.005)
    monkeypatch.setattr(signs_of_life, "STALLED_S", 3600.0)
    with socket.create_server((FROZEN, 0)) as listener:
        yield listener.getsockname()[1]


async def test_a_host_without_a_kubelet_is_alive(port: int) -> None:
    assert (await probe(REFUSING, [port], [FROZEN]))[0] == "alive"


async def test_a_frozen_host_is_gone_although_its_kernel_accepts_and_refuses_connections(port: int) -> None:
    assert (await probe(FROZEN, [port, 1], [REFUSING]))[0] == "gone"


async def test_a_host_with_a_hung_kubelet_is_alive_if_another_process_answers(port: int) -> None:
    async with await asyncio.start_server(lambda _, writer: writer.close(), FROZEN, 0) as proxy:
        assert (await probe(FROZEN, [port, proxy.sockets[0].getsockname()[1]], [REFUSING]))[0] == "alive"


async def test_a_witness_that_sees_no_running_host_does_not_know(port: int) -> None:
    assert (await probe(FROZEN, [port], [FROZEN]))[0] == "unknown"


async def test_a_stalled_witness_does_not_know(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signs_of_life, "STALLED_S", 0.05)
    asyncio.get_running_loop().call_later(0.01, time.sleep, 0.3)
    assert (await probe(FROZEN, [port], [REFUSING]))[0] == "unknown"


@pytest.mark.parametrize(
    ("number", "life"),
    [(errno.EHOSTUNREACH, "gone"), (errno.ENETUNREACH, "unknown"), (errno.EMFILE, "unknown"), (errno.EPERM, "unknown")],
)
async def test_only_an_error_about_the_other_host_counts(
    port: int, monkeypatch: pytest.MonkeyPatch, number: int, life: str
) -> None:
    async def connect(address: str, port: int) -> None:
        raise OSError(number if address == FROZEN else errno.ECONNREFUSED, "")

    monkeypatch.setattr(asyncio, "open_connection", connect)
    assert (await probe(FROZEN, [port], [REFUSING]))[0] == life


class Network:
    """Stands for a Prober. Each address answers from a given round on."""

    def __init__(self, answers: dict[str, int], error: int = 0) -> None:
        self._answers, self._error, self._rounds = answers, error, Counter[str]()

    def echo(self, address: str, size: int) -> None:
        self._rounds[address] += 1

    def connect(self, address: str, port: int, *, again: bool) -> None:
        assert again

    def has_answered(self, address: str) -> bool:
        return bool(self._rounds[address]) and self._rounds[FROZEN] >= self._answers.get(address, 1000)

    def handshakes(self, address: str) -> list[int]:
        return [self._error] if self._error else []


@pytest.mark.parametrize(
    ("answers", "error", "life"),
    [
        ({REFUSING: 0}, 0, "gone"),
        ({REFUSING: 0}, errno.EHOSTUNREACH, "gone"),
        ({REFUSING: 0, FROZEN: 12}, 0, "alive"),  # in the last round
        ({}, 0, "unknown"),
        ({REFUSING: 0}, errno.ENETUNREACH, "unknown"),
    ],
)
def test_any_answer_of_the_kernel_counts(
    monkeypatch: pytest.MonkeyPatch, answers: dict[str, int], error: int, life: str
) -> None:
    monkeypatch.setattr(signs_of_life, "Pinger", lambda ipv6: contextlib.nullcontext(Network(answers, error)))
    monkeypatch.setattr(time, "sleep", lambda _: None)
    assert signs_of_life.probe_kernel(FROZEN, 10250, [REFUSING], 3.0)[0] == life
