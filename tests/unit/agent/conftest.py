"""Provide a host rooted in a temporary directory, and fake binaries that record their arguments."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from kubefort_agent.system import Host

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import Ctr, Systemctl


@pytest.fixture
def systemctl() -> Systemctl:
    return Systemctl()


@pytest.fixture
def ctr() -> Ctr:
    return Ctr()


@pytest.fixture
def binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, systemctl: Systemctl, ctr: Ctr) -> Iterator[FakeBinaries]:
    with FakeBinaries(tmp_path) as fakes:
        fakes.add("systemctl", systemctl)
        fakes.add("ctr", ctr)
        for name in ("sync", "modprobe", "swapoff", "swapon", "umount"):
            fakes.add(name)
        monkeypatch.setenv("PATH", str(fakes.directory))
        yield fakes


@pytest.fixture
def host(tmp_path: Path, binaries: FakeBinaries) -> Host:
    root = tmp_path / "root"
    for directory in ("etc", "var/lib/kubefort", "proc/sys/net/ipv4", "proc/net"):
        (root / directory).mkdir(parents=True)
    return Host(root=root)


@pytest.fixture
def place(host: Host) -> Callable[[str, str], Path]:
    """Return a function that writes a file on the test host."""

    def put(path: str, text: str) -> Path:
        file = host.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    return put
