"""A process that reloads its configuration gets one signal for each change, in any run mode."""

import os
import signal
from pathlib import Path

import pytest
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.system import Host, processes

from tests.support.agent.processes import process

PATH = Path("/etc/kubernetes/haproxy/haproxy.cfg")


@pytest.fixture
def signals(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "kill", lambda pid, number: found.append((pid, number)))
    return found


async def test_master_process_is_signalled_once_per_change(host: Host, signals: list[tuple[int, int]]) -> None:
    process(host.root, 10, "/usr/sbin/haproxy", "-W", "-f", str(PATH))
    process(host.root, 11, "/usr/sbin/haproxy", "-W", "-f", str(PATH), parent=10)
    process(host.root, 12, "haproxy", "-f", "/etc/haproxy/haproxy.cfg")
    process(host.root, 13, "vi", str(PATH))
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
    process(host.root, 10, "nginx: master process nginx -c /etc/kubernetes/nginx/nginx.conf -g daemon off;")
    process(host.root, 11, "nginx: worker process", parent=10)
    assert processes.masters("nginx", "/etc/kubernetes/nginx/nginx.conf", host.root) == [10]
