"""A process that reloads its configuration gets one signal for each change, in any run mode."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from kubefort_agent.host import Host, processes
from kubefort_agent.resources import LiveFile

PATH = Path("/etc/kubernetes/haproxy/haproxy.cfg")


def run(host: Host, pid: int, parent: int, *words: str) -> None:
    directory = host.path(f"/proc/{pid}")
    directory.mkdir(parents=True)
    (directory / "cmdline").write_text("\0".join((*words, "")))
    (directory / "stat").write_text(f"{pid} (a (b) c) S {parent} 1 1")


@pytest.fixture
def signals(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "kill", lambda pid, number: found.append((pid, number)))
    return found


async def test_master_process_is_signalled_once_per_change(host: Host, signals: list[tuple[int, int]]) -> None:
    run(host, 10, 1, "/usr/sbin/haproxy", "-W", "-f", str(PATH))
    run(host, 11, 10, "/usr/sbin/haproxy", "-W", "-f", str(PATH))
    run(host, 12, 1, "haproxy", "-f", "/etc/haproxy/haproxy.cfg")
    run(host, 13, 1, "vi", str(PATH))
    for content in (b"one", b"two"):
        resource = LiveFile(PATH, content, "haproxy", signal.SIGUSR2)
        assert await resource.diff(host)
        await resource.apply(host)
        assert await resource.diff(host) == ()
        assert signals.pop() == (10, signal.SIGUSR2)
        assert signals == []


async def test_write_interrupted_before_the_signal_is_detected(host: Host, signals: list[tuple[int, int]]) -> None:
    resource = LiveFile(PATH, b"one", "haproxy", signal.SIGUSR2)
    place = host.path(PATH)
    place.parent.mkdir(parents=True)
    place.write_bytes(b"one")
    place.chmod(0o644)
    (line,) = await resource.diff(host)
    assert "haproxy has not reloaded" in line


async def test_undo_removes_file_and_directory(host: Host, signals: list[tuple[int, int]]) -> None:
    resource = LiveFile(PATH, b"one", "haproxy", signal.SIGUSR2)
    undo = await resource.undo(host)
    await resource.apply(host)
    for each in undo:
        await each.run(host)
    assert not host.path(PATH).parent.exists()
    assert await resource.diff(host) == (f"{PATH}: is missing",)


def test_nginx_master_is_found_by_process_title(host: Host) -> None:
    run(host, 10, 1, "nginx: master process nginx -c /etc/kubernetes/nginx/nginx.conf -g daemon off;")
    run(host, 11, 10, "nginx: worker process")
    assert processes.masters("nginx", "/etc/kubernetes/nginx/nginx.conf", host.root) == [10]
