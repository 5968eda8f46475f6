"""Only one instance of a kfctl command runs on a host at a time."""

import asyncio
from pathlib import Path

import pytest
from kfctl.local import this_host
from kubefort.errors import Refused
from kubefort.system import paths


@pytest.fixture(autouse=True)
def run_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "RUN", tmp_path)


async def test_second_command_waits_for_the_lock() -> None:
    order: list[str] = []

    async def one(name: str) -> None:
        async with this_host.wait_for_lock("join", ""):
            order.append(f"{name} in")
            await asyncio.sleep(0.05)
            order.append(f"{name} out")

    await asyncio.gather(one("a"), one("b"))
    assert order == ["a in", "a out", "b in", "b out"]


async def test_lock_timeout_raises_with_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(this_host, "LOCK_TIMEOUT_S", 0.0)
    with this_host.exclusive_lock("join", ""), pytest.raises(Refused, match="another `kfctl join`") as raised:
        async with this_host.wait_for_lock("join", "wait for it"):
            raise AssertionError
    assert raised.value.hint == "wait for it"
