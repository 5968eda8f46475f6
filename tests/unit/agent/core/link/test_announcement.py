"""What a stopping agent tells the coordinator. A script on PATH prints systemd's jobs."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from kubefort.system import shutdown
from kubefort_agent.core.link.coordinator_client import CoordinatorClient

STOP = "81 kubefort-agent.service stop running"


class Stub:
    def __init__(self, hangs: bool = False) -> None:
        self.hangs, self.reboots = hangs, list[bool]()

    async def AnnounceShutdown(self, request: Any, timeout: float) -> None:
        self.reboots.append(request.reboot)
        if self.hangs:
            await asyncio.Event().wait()


async def stop(stub: Any, jobs: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "systemctl").write_text(f"#!/bin/sh\necho '{STOP}\n{jobs}'\n")
    (directory / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(directory))
    await CoordinatorClient(lambda: stub, directory).announce_shutdown()


@pytest.mark.parametrize(
    ("jobs", "reboots"),
    [("", []), ("7  reboot.target start waiting", [True]), ("7  poweroff.target start waiting", [False])],
)
async def test_only_a_shutdown_of_the_host_is_announced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, jobs: str, reboots: list[bool]
) -> None:
    monkeypatch.setattr(shutdown, "ANNOUNCE_S", 60.0)
    await stop(stub := Stub(), jobs, tmp_path, monkeypatch)
    assert stub.reboots == reboots


async def test_a_silent_coordinator_does_not_hold_up_the_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown, "ANNOUNCE_S", 0.2)
    await stop(Stub(hangs=True), "7 reboot.target start waiting", tmp_path, monkeypatch)
