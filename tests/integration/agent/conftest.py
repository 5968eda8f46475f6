import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import Systemctl


@pytest.fixture
def binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeBinaries]:
    """A systemctl and a sync that leave this machine alone. They come first on PATH."""
    with FakeBinaries(tmp_path) as fakes:
        fakes.add("systemctl", Systemctl())
        fakes.add("sync")
        monkeypatch.setenv("PATH", f"{fakes.directory}:{os.environ['PATH']}")
        yield fakes
